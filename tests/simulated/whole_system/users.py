"""The password or ACL file of a simulated cluster, and the operator's edits to it."""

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
    """Log in at a node, and return the reply to ACL WHOAMI or the login error. Raises OSError."""
    try:
        with Connection(node.address, login, 2) as connection:
            return connection.call("ACL", "WHOAMI")
    except LoginRefusedError as error:
        return error.args[0]


class Users:
    """The users of a cluster without a password. The subclasses add a password file or an ACL file."""

    needs_local_clients = True
    file_name = flag = ""

    def __init__(self) -> None:
        self.login = NO_LOGIN
        self.admin_logins = [NO_LOGIN]  # Every administrator login that the operator has ever set.
        self.other_logins = [Login("default", "a-guess")]
        self._edit_numbers = count(1)

    def file_text(self) -> str:
        raise NotImplementedError

    def edit(self, rng: Random) -> str:
        """Make a random change to the file's text, and return a description of it."""
        raise NotImplementedError

    def copy_file_to(self, node: Node) -> None:
        if self.file_name:
            node.write_file(self.file_name, self.file_text())

    def find_admin_login(self, node: Node) -> Login | None:
        """Return the newest administrator login that the node accepts, or None. Raises OSError."""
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
        """Make the operator and the applications use this login from now on."""
        self.login = cluster.login = login


class PasswordFile(Users):
    """A file with two passwords, of which the operator sometimes replaces the second."""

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
    """An ACL file with an administrator, and users that are added, changed and removed."""

    needs_local_clients = False
    file_name, flag = "users.acl", "--acl-file={disk}/users.acl"

    def __init__(self) -> None:
        super().__init__()
        self.rules = {"default": "off"}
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
        """Add a user, remove one, or give one a new password."""
        name = rng.choice([*self.rules, self.login.user, f"reporter{len(self.other_logins)}"])
        if name == self.login.user:
            before = self.login
            self._set_administrator(name)
            self.admin_logins.append(self.login)
            self.login = before  # Keep using the old login until the nodes accept the new one.
        elif name in self.rules and name != "default" and rng.random() < 0.5:
            del self.rules[name]
            self.removed_names.append(name)
            return f"removes the user {name}"
        else:
            self._set_reporter(name)
        return f"gives the user {name} a new password"


class OpenAclFile(AclFile):
    """An ACL file whose administrator is ``default``, and has no password at first."""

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
