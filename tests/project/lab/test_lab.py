"""The parts of the lab that need no guest."""

import pytest

from tests.project.lab.counter import check_replies
from tests.project.lab.site import read_site


@pytest.mark.parametrize(
    ("output", "fault"),
    [("4,5,5", "lost"), ("4,6", "doubled"), ("4,LOADING,6", "doubled"), ("4,UNKNOWN,7", "doubled")],
)
def test_counter_notices_a_lost_or_doubled_write(output, fault):
    with pytest.raises(AssertionError, match=fault):
        check_replies(output.split(","), 3)


@pytest.mark.parametrize("last", [5, 6])
def test_write_with_an_unknown_outcome_may_have_happened(last):
    assert check_replies(["4", "UNKNOWN", "", str(last)], 3) == (last, ["UNKNOWN"])


def test_site_has_only_what_its_file_names(tmp_path, monkeypatch):
    monkeypatch.setenv("KUBECONFIG", str(file := tmp_path / "site.toml"))
    file.write_text('power = "site.toml"\nssh_config = "site.toml"')

    site = read_site(file)

    assert (site.kubeconfig, site.ssh_config, site.s3) == (None, file, None)
