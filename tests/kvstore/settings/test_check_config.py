"""``--check-config`` finds what would stop a node, names the setting, and starts nothing."""

from __future__ import annotations

from pathlib import Path

import pytest

from kv_store_server import main


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ('backup-every = "1h"', ""),
        (
            'backup-every = "1h"\n\nbackup-every = "2h"\n',
            "backup-every is set twice, in lines 1 and 3",
        ),
        ('host = "a\nport = 1\n', "in the value of host"),
        (f'acl-file = "{__file__}"', "line 1"),
        ('backup-every = "1h"\nbackup-command = ["no-such-program"]', "--backup-command: its"),
        (f'backup-every = "1h"\nbackup-to = "{__file__}/a"', "--backup-to: "),
        ('password-file = "missing"', "--password-file"),
        ('host = "0.0.0.0"\nport = 7003\njoin = ["127.0.0.1:7033"]', "none of 127.0.0.1:7033 is"),
    ],
)
def test_check_names_the_setting_and_creates_nothing(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], text: str, message: str
) -> None:
    (path := tmp_path / "node.toml").write_text(text)

    status = main(["--config", str(path), f"--data-dir={tmp_path}/data", "--check-config"], {})

    assert status == (2 if message else 0)
    assert message in capsys.readouterr().err
    assert [*tmp_path.iterdir()] == [path]
