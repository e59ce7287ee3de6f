"""The files from which a simulated cluster has its users, the operator's edits, and the operator's notes."""

from __future__ import annotations

from itertools import count
from random import Random

from tests.simulated.whole_system.cluster import Cluster, Node
from tests.simulated.whole_system.connections import (
    NO_LOGIN,
    Connection,
    Error,
    Login,
    LoginRefusedError,
)

EVERYTHING = "~* &* +@all"


def ask_who_am_i(node: Node, login: Login) -> bytes | Error:
    """The user that a login gets at a node, or its refusal. Raises OSError."""
    try:
        with Connection(node.address, login, 2) as connection:
            return connection.call("ACL", "WHOAMI")
    except LoginRefusedError as error:
        return error.args[0]


class Users:
    """No file, and so no password. The subclasses have a file."""

    needs_local_clients = True
    file_name = flag = ""

    def __init__(self) -> None:
        self.login = NO_LOGIN  # of the applications, and of the operator
        self.admin_logins = [NO_LOGIN]  # all that the operator has ever written down
        self.other_logins = [Login("default", "a-guess")]
        self._edit_numbers = count(1)

    def file_text(self) -> str:
        raise NotImplementedError

    def edit(self, rng: Random) -> str:
        """Change the file's text, and say how."""
        raise NotImplementedError

    def copy_file_to(self, node: Node) -> None:
        if self.file_name:
            node.write_file(self.file_name, self.file_text())

    def find_admin_login(self, node: Node) -> Login | None:
        """The newest written login that lets an administrator in. Raises OSError if the node can't tell."""
        for login in reversed(self.admin_logins):
            reply = ask_who_am_i(node, login)
            if not isinstance(reply, Error):
                return login
            if (
                reply.code not in ("NOAUTH", "WRONGPASS", "NOPERM", "DENIED")
                and "AUTH" not in reply
            ):
                raise ConnectionError(reply)
        return None

    def adopt_login(self, cluster: Cluster, login: Login) -> None:
        """From now on, the operator and the applications log in like this."""
        self.login = cluster.login = login


class PasswordFile(Users):
    """The first line stays. The second is a password that the operator replaces now and then."""

    needs_local_clients = False
    file_name, flag = "password", "--password-file={disk}/password"

    def __init__(self) -> None:
        super().__init__()
        self.login = Login("default", "the-first-password")
        self.admin_logins = [self.login]
        self.other_logins += [NO_LOGIN, Login("default", "password-0")]

    def file_text(self) -> str:
        return f"{self.login.password}\n{self.other_logins[-1].password}\n"

    def edit(self, rng: Random) -> str:
        self.other_logins.append(Login("default", f"password-{next(self._edit_numbers)}"))
        return "replaces the second password"


class AclFile(Users):
    """An administrator, and some users that come, change and go."""

    needs_local_clients = False
    file_name, flag = "users.acl", "--acl-file={disk}/users.acl"

    def __init__(self) -> None:
        super().__init__()
        self.rules = {"default": "off"}  # by name
        self.removed_names: list[str] = []
        self._set_administrator("admin")
        self.admin_logins = [self.login]
        self.other_logins.append(NO_LOGIN)
        self._set_reporter("reporter")

    def _set_administrator(self, name: str) -> None:
        self.login = Login(name, f"password-{next(self._edit_numbers)}")
        self.rules[name] = f"on >{self.login.password} {EVERYTHING}"

    def _set_reporter(self, name: str) -> None:
        self.other_logins.append(Login(name, f"password-{next(self._edit_numbers)}"))
        self.rules[name] = f"on >{self.other_logins[-1].password} ~report:* +@read +acl|whoami"

    def file_text(self) -> str:
        return "".join(f"user {name} {rules}\n" for name, rules in self.rules.items())

    def edit(self, rng: Random) -> str:
        """Add a user, remove one, or give any a new password."""
        name = rng.choice([*self.rules, self.login.user, f"reporter{len(self.other_logins)}"])
        if name == self.login.user:
            before = self.login
            self._set_administrator(name)
            self.admin_logins.append(self.login)
            self.login = before  # until the nodes accept the new one
        elif name in self.rules and name != "default" and rng.random() < 0.5:
            del self.rules[name]
            self.removed_names.append(name)
            return f"removes the user {name}"
        else:
            self._set_reporter(name)
        return f"gives the user {name} a new password"


class OpenAclFile(AclFile):
    """The administrator is ``default``, and has no password at first."""

    needs_local_clients = True

    def __init__(self) -> None:
        Users.__init__(self)
        self.rules, self.removed_names = {"default": f"on nopass {EVERYTHING}"}, []


USERS_BY_SOURCE = {
    "no password": Users,
    "a password file": PasswordFile,
    "an ACL file": AclFile,
    "an ACL file without passwords": OpenAclFile,
}
