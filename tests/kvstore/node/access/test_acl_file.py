"""Reading a Redis ACL file."""

from pathlib import Path

import pytest

from kvstore.node.access.acl_file import AclFileError, is_acl_file, read_acl_file, read_first_users
from kvstore.node.access.users import hash_password
from kvstore.settings.parsing import parse_settings

HASH = hash_password(b"hunter2")
FILE = f"""\
user default off
user admin on sanitize-payload #{HASH} ~* &* +@all
user app on >geheim€ >second ~app:* resetchannels -@all +get (%R~config:* +get)
"""
USERS = {
    "default": "off resetchannels -@all",
    "admin": f"on #{HASH} ~* &* +@all",
    "app": f"on #{hash_password('geheim€'.encode())} #{hash_password(b'second')} ~app:* "
    "resetchannels -@all +get (%R~config:* resetchannels -@all +get)",
}


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "users"


@pytest.mark.parametrize(
    "text",
    [
        FILE,
        FILE.rstrip(),
        f"\ufeff{FILE}",
        FILE.replace("\n", "\r\n"),
        FILE.replace("\n", "\r"),
        FILE.replace("\n", " \n\n    "),
        FILE.replace(" ", " \t"),
        "\n# user old on >${PASSWORD}\n" + FILE.replace("user ", "USER "),
    ],
)
def test_acl_file_gives_the_same_users_however_an_editor_saved_it(path: Path, text: str) -> None:
    path.write_bytes(text.encode())

    assert is_acl_file(path)
    assert {line.user.name: line.user.text for line in read_acl_file(path)} == USERS


def test_acl_file_accepts_the_documented_redis_rules_for_sentinels_and_replicas(path: Path) -> None:
    path.write_text(
        "user sentinel on >a allchannels +multi +slaveof +ping +exec +subscribe +config|rewrite "
        "+role +publish +info +client|setname +client|kill +script|kill\n"
        "user replica on >b +psync +replconf +ping\n"
        "user app on >c ~{tag}:* +@all -@dangerous -debug -module -failover +json.get\n"
    )

    assert [line.password for line in read_acl_file(path)] == ["a", "b", "c"]


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("user ann on hunter2 +get", "word 4: not an ACL rule"),
        ("user ann on >my hunter2", "word 5: not an ACL rule"),
        ("user ann on >my -hunter2", "word 5: Unknown command"),
        ("user ann on >my (hunter2", "is not closed"),
        ('user ann on ">hunter2"', "word 4: not an ACL rule"),
        ("user ann on <hunter2", "word 4: The password you are trying to remove"),
        ("user ann on #hunter2", "64 hexadecimal digits"),
        (f"user ann on #{HASH.upper()}", "lowercase"),
        ("user ann on +get (~a >hunter2) +set", "word 6: not an ACL rule"),
        ("user ann on >hunter2 ~* +gte", "word 6 (+gte): Unknown command"),
        ("user ann on >hunter2 # hunter2", "a comment needs a line of its own"),
        ("user ann on >hunter2 db=1", "can't limit a user to some databases"),
        ("user ann on > hunter2", "a password is empty"),
        ("user ann on >${hunter2}", "placeholder"),
        ("user ann on >$REDIS_PASSWORD", "placeholder"),
        ("user ann on >{{ .Values.hunter2 }}", "placeholder"),
        ("user ann on >hunter2\u00a0~*", "column 21 has an invisible character"),
        ("user ann on >hunter2\udce9", "not UTF-8"),
        ("user >hunter2 on", "expected the user's name"),
        ("user", "expected `user NAME"),
        ("requirepass hunter2", "expected `user NAME"),
        ("user admin on >hunter2", "line 2 has this user already"),
    ],
)
def test_acl_file_error_names_the_bad_line_but_not_its_password(
    path: Path, line: str, message: str
) -> None:
    path.write_bytes(f"{FILE}\n{line}\n".encode(errors="surrogateescape"))

    with pytest.raises(AclFileError) as raised:
        read_acl_file(path)

    assert str(raised.value).startswith(f"{path}: line 5: ")
    assert message in str(raised.value)
    assert "hunter2" not in str(raised.value)


def test_acl_file_error_lists_only_the_first_ten_bad_lines(path: Path) -> None:
    path.write_text("wrong\n" * 13)

    with pytest.raises(AclFileError, match=r"(?s)line 1: .*line 10: [^\n]*\n  and 3 more$"):
        read_acl_file(path)


@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le", "utf-16-be", "latin-1"])
def test_acl_file_that_is_not_utf8_is_refused(path: Path, encoding: str) -> None:
    path.write_text("user ann on >café\n", encoding=encoding)

    with pytest.raises(AclFileError, match=f"{path}: .*not UTF-8: save it as UTF-8"):
        read_acl_file(path)


def test_acl_file_that_is_missing_empty_or_a_directory_is_refused(path: Path) -> None:
    with pytest.raises(AclFileError, match="No such file"):
        read_acl_file(path)
    with pytest.raises(AclFileError, match="Is a directory"):
        read_acl_file(path.parent)
    path.write_text("# nobody\n")
    with pytest.raises(AclFileError, match="has no users"):
        read_acl_file(path)


@pytest.mark.parametrize("data", [b'{"key": "user 1"}\n', b"REDIS0011", b"", b"user,name\n"])
def test_acl_file_detection_rejects_files_in_other_formats(path: Path, data: bytes) -> None:
    path.write_bytes(data)

    assert not is_acl_file(path)


@pytest.mark.parametrize(
    ("text", "has_password_file", "refusal"),
    [
        ("user app on >a +get", False, ""),
        ("user default on ~* +@all", True, ""),
        ("user default on ~* +@all", False, "no user would be left"),
        ("user default off\nuser app on >a +@all -@admin", False, "no user would be left"),
        ("user default off\nuser admin off >a +@all", False, "no user would be left"),
        (FILE, False, ""),
        (FILE, True, "line 1: the user default is off"),
    ],
)
def test_acl_file_of_a_new_cluster_must_leave_at_least_one_administrator(
    path: Path, text: str, has_password_file: bool, refusal: str
) -> None:
    path.write_text(text)
    flags = [f"--acl-file={path}", *["--password-file=password"] * has_password_file]

    if refusal:
        with pytest.raises(AclFileError, match=refusal):
            read_first_users(parse_settings(flags, {}))
    else:
        assert read_first_users(parse_settings(flags, {}))


def test_only_a_single_node_with_a_redis_conf_needs_no_administrator(path: Path) -> None:
    path.write_text("user default off\nuser app on >a ~* +@all -@dangerous")
    conf = path.with_name("redis.conf")
    conf.write_text(f"bind 127.0.0.1\naclfile {path}\n")

    assert len(read_first_users(parse_settings([str(conf)], {}))) == 2
    with pytest.raises(AclFileError, match="no user would be left"):
        read_first_users(parse_settings([str(conf), "--bootstrap-expect=3"], {}))
