"""Names what a Redis in this node's directory would lack, because a dump holds only keys."""

import logging

from kvstore.node.access.file_users import first_text, recorded_names
from kvstore.node.service.service import Service
from kvstore.protocol.arguments import encode_arg, printable
from kvstore.store.state.system_keys import FILE_USER, USER

log = logging.getLogger(__name__)


def find_changed_users(service: Service) -> list[str]:
    """Return the printable names of the users that differ from the node's files."""
    store = service.store
    with service.machine.metadata_lock():
        names = {*store.user_names(), *map(encode_arg, recorded_names(store))}
    return [
        printable(name)
        for name in sorted(names)
        if store.system_value(USER + name)
        != (store.system_value(FILE_USER + name) or first_text(store, name) or None)
    ]


def warn_of_changes_left_behind(service: Service) -> None:
    """Log the users and settings that commands have changed. Call this at the node's stop."""
    if users := find_changed_users(service):
        log.warning(
            "a Redis here would not have the changes of these users, and would accept any old "
            "passwords: %s. Before you go back, start this node once more, and copy their lines from "
            "ACL LIST into Redis' configuration",
            ", ".join(users),
        )
    if values := service.runtime_config.cluster_values:
        log.warning(
            "a Redis here would not have what CONFIG SET has changed. Before you go back, add this "
            "to its configuration: %s",
            "; ".join(f'{name} "{printable(value)}"' for name, value in values.items()),
        )
