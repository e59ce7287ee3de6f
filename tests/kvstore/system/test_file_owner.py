"""``copy_owner`` calls chown only where that is needed and permitted."""

import os
from types import SimpleNamespace
from unittest.mock import Mock, call

import pytest

from kvstore.system.file_owner import copy_owner


def owned_by(uid, gid):
    return Mock(stat=lambda: SimpleNamespace(st_uid=uid, st_gid=gid))


@pytest.mark.parametrize(
    ("user", "model", "result"),
    [
        pytest.param(100, (100, 100), None, id="the same owner, as under Debian's unit"),
        pytest.param(100, (0, 0), None, id="another user and group"),
        pytest.param(100, (0, 200), (100, 200), id="a group of this user"),
        pytest.param(0, (300, 300), (300, 300), id="root"),
    ],
)
def test_owner_is_changed_only_if_it_differs_and_may_be_changed(monkeypatch, user, model, result):
    path = owned_by(user, user)
    monkeypatch.setattr(os, "geteuid", lambda: user)
    monkeypatch.setattr(os, "getgroups", lambda: [200])
    monkeypatch.setattr(os, "chown", chown := Mock())

    copy_owner(owned_by(*model), path)

    assert chown.mock_calls == ([call(path, *result)] if result else [])
