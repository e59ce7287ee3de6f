"""The cluster secret's file: how it is created, found, and renewed while nodes run."""

import os
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from kvstore.node.peers import cluster_secret
from kvstore.node.peers.cluster_secret import PeerAuthPolicy, SecretFile, SecretFileError


def test_nodes_that_start_at_once_create_the_same_default_cluster_secret(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        cluster_secret, "default_paths", lambda: [tmp_path / "home" / "cluster-secret"]
    )
    with ThreadPoolExecutor(20) as pool:
        files = list(pool.map(lambda n: SecretFile(None, tmp_path / f"node{n}"), range(40)))
    assert len({file.secrets() for file in files}) == 1
    (path,) = (tmp_path / "home").iterdir()
    assert path.stat().st_mode & 0o777 == 0o600


def test_new_default_cluster_secret_and_its_directory_are_synced(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise a power loss could leave this host with a different secret than its cluster."""
    path, durable = tmp_path / "home" / "cluster-secret", []
    monkeypatch.setattr(cluster_secret, "default_paths", lambda: [path])
    monkeypatch.setattr(
        cluster_secret, "sync_directory", lambda directory: durable.extend(directory.iterdir())
    )

    SecretFile(None, tmp_path / "node")

    assert {path, path.parent} <= {*durable}


def test_nodes_without_a_home_directory_share_the_default_cluster_secret(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def no_home() -> Path:
        raise RuntimeError("Could not determine home directory.")

    paths = cluster_secret.default_paths()
    assert len(paths) == 2
    monkeypatch.setattr(Path, "home", no_home)
    assert cluster_secret.default_paths() == paths[1:]
    monkeypatch.setattr(
        cluster_secret, "default_paths", lambda: [Path("/proc/no/s"), tmp_path / "shared" / "s"]
    )
    nodes = [SecretFile(None, tmp_path / name) for name in "ab"]
    assert nodes[0].path == nodes[1].path == tmp_path / "shared" / "s"


def test_cluster_secret_is_kept_in_the_data_directory_if_home_is_not_writable(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        cluster_secret, "default_paths", lambda: [Path("/proc/nobody/cluster-secret")]
    )
    assert SecretFile(None, tmp_path).path == tmp_path / "cluster-secret"


@pytest.mark.parametrize("planted", ["link", "directory", "file", "in a place for everybody"])
def test_default_secret_file_is_ignored_if_another_user_controls_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, planted: str
) -> None:
    """Anyone may write to /var/tmp, and could plant a known secret there for root to use."""
    if os.getuid() != 0 and planted != "in a place for everybody":
        pytest.skip("only root can make files of others")
    theirs, default_path = tmp_path / "theirs", tmp_path / "place"
    theirs.mkdir()
    (theirs / "cluster-secret").write_text("a secret that somebody else knows\n")
    if planted == "link":
        default_path.symlink_to(theirs)
        os.chown(default_path, 1, 1, follow_symlinks=False)
    else:
        theirs.rename(default_path)
    if planted == "in a place for everybody":
        default_path.chmod(0o1777)
    elif planted != "link":
        os.chown(default_path if planted == "directory" else default_path / "cluster-secret", 1, 1)
    monkeypatch.setattr(cluster_secret, "default_paths", lambda: [default_path / "cluster-secret"])

    assert SecretFile(None, tmp_path / "data").path == tmp_path / "data" / "cluster-secret"


@pytest.mark.parametrize("text", [None, "", "short\n"])
def test_error_about_a_bad_cluster_secret_says_how_to_generate_a_new_secret(
    tmp_path: Path, text: str | None
) -> None:
    path = tmp_path / "secret"
    if text is not None:
        path.write_text(text)
    with pytest.raises(SecretFileError, match="openssl rand -hex 32"):
        SecretFile(path, tmp_path)


def test_cluster_secret_file_is_reloaded_when_changed_but_not_when_damaged(
    tmp_path: Path,
) -> None:
    path = tmp_path / "secret"
    path.write_text("the first secret of all\n")
    file = SecretFile(path, tmp_path)
    path.write_text("another secret, which is newer\nthe first secret of all\n")
    both = file.secrets()
    assert both[:2] == (b"another secret, which is newer", b"the first secret of all")
    path.write_text("")
    assert file.secrets() == both
    path.unlink()
    assert file.secrets() == both


def test_cluster_secret_change_is_detected_despite_the_same_mtime_and_size(
    tmp_path: Path,
) -> None:
    path = tmp_path / "secret"
    path.write_text("the first secret of all\n")
    file = SecretFile(path, tmp_path)
    before = path.stat()
    path.write_text("the other secret of all\n")
    os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))
    assert file.secrets()[0] == b"the other secret of all"


def test_secret_file_with_a_byte_order_mark_matches_the_plain_file(
    tmp_path: Path,
) -> None:
    """A node signs with the byte order mark, as one of level 11 does, and accepts both forms."""
    plain, marked, other = (tmp_path / name for name in ("plain", "marked", "other"))
    plain.write_bytes(b"the first secret of all\n")
    marked.write_bytes(b"\xef\xbb\xbfthe first secret of all \r\n")
    known = [SecretFile(path, tmp_path).secrets() for path in (plain, marked)]
    assert known[0][0] in known[1]
    assert known[1][0] in known[0]
    assert known[1][0] == b"\xef\xbb\xbfthe first secret of all"
    other.write_text("the first secret of all", encoding="utf-16")
    with pytest.raises(SecretFileError, match="save it as UTF-8"):
        SecretFile(other, tmp_path)


def test_node_keeps_its_cluster_secret_when_another_user_starts_the_node(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The home directory differs under sudo and cron, and may be new at each container start."""
    data, home = tmp_path / "data", tmp_path / "home" / "cluster-secret"
    data.mkdir()
    monkeypatch.setattr(cluster_secret, "default_paths", lambda: [home])
    SecretFile(None, data).record_in_data_dir()
    known = SecretFile(None, data).secrets()
    monkeypatch.setattr(
        cluster_secret, "default_paths", lambda: [tmp_path / "root" / "cluster-secret"]
    )
    assert SecretFile(None, data).path == home
    assert SecretFile(None, tmp_path / "new").path == home, "a new node beside it"
    assert SecretFile(None, tmp_path / "elsewhere" / "new").secrets() != known
    tmp_path.chmod(0o777)
    assert SecretFile(None, tmp_path / "new").secrets() != known, "anybody could have put it there"
    tmp_path.chmod(0o700)
    home.write_text("renewed, while this node was down\n")
    file = SecretFile(None, data)
    assert file.secrets()[0] == b"renewed, while this node was down"
    file.record_in_data_dir()
    known = file.secrets()
    home.unlink()
    SecretFile(None, data).record_in_data_dir()
    home.write_text("that of another cluster\n")
    assert SecretFile(None, data).secrets() == known
    assert SecretFile(None, tmp_path / "newer").secrets() == known


def test_peer_authentication_stays_required_after_a_restart(tmp_path: Path) -> None:
    """``tests/cluster/crash_points/test_power_loss.py`` checks that this survives a crash."""
    rule = PeerAuthPolicy(tmp_path)
    assert not rule.is_required()
    rule.require()
    assert rule.is_required()
    assert PeerAuthPolicy(tmp_path).is_required()
