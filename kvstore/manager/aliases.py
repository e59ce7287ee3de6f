"""Released names of the manager's methods that have been renamed, with their current names."""

from typing import Final

OPERATOR_MEMBERS: Final = {
    "judged_status": "health",
    "put_back": "restore_keys",
    "rescue": "backup_from_survivor",
    "take_over": "import_from_redis",
}
MANAGER_MEMBERS: Final = {"restore_past": "restore_to_time"}
