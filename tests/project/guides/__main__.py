"""Records real output in the guides and outputs.md.

Run ``python -m tests.project.guides [STORY ...]`` as root. Only output that differs by more than
ids, times and figures is rewritten. Read the diff, because wrong output is recorded too.
"""

import sys
import tempfile
import time
from contextlib import closing
from pathlib import Path
from typing import Final

from tests.project.guides.machines import Machines
from tests.project.guides.pages import MOMENT, Step, comparable, record
from tests.project.guides.reader import LOOKS, STORIES, Reader, follow_backups_page

SETTLE_S: Final = 15  # long enough for an election, or for a first backup and its upload


class Recorder(Reader):
    def take(self, step: Step) -> None:
        status, output = self.type(step)[0]
        shown = comparable(step.commands, step.shown)
        if LOOKS.search(step.commands) and (
            comparable(step.commands, output) != shown or not shown
        ):
            time.sleep(SETTLE_S)
            status, output = self.type(step)[0]
        assert status == 0, f"{step.commands}\n{output}\n{self.machines.logs()}"
        if comparable(step.commands, output) != shown:
            sys.stderr.write(f"{step.page.name}, {step.section}:\n{output}\n")
            record(step, MOMENT.sub(self.moment, step.commands), output)


if __name__ == "__main__":
    for story in sys.argv[1:] or (*STORIES, "backups"):
        with (
            tempfile.TemporaryDirectory() as directory,
            closing(Machines(Path(directory))) as machines,
        ):
            recorder = Recorder(machines)
            if story == "backups":
                follow_backups_page(recorder)
            else:
                recorder.set_up_production()
                STORIES[story](recorder)
