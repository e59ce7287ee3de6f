"""The public import path for logins, which are implemented in ``kvstore/client/login.py``."""

from kvstore.client.login import LOGIN_VARIABLES, Login

__all__ = ["LOGIN_VARIABLES", "Login"]
