"""The alias tables of this package: released names, with their current names."""

from typing import Final

# Pickles of errors and values name these modules.
MOVED_MODULES: Final = {
    "kvstore.client_nodes": "kvstore.settings.address",
    "kvstore.cluster_commands": "kvstore.handlers.admin_commands",
    "kvstore.manager.nodes": "kvstore.manager.local_node_registry",
    "kvstore.manager.reports": "kvstore.progress_reports",
    "kvstore.service.cluster_commands": "kvstore.handlers.admin_commands",
}
# Names in those modules.
RENAMED: Final = {"Node": "LocalNode", "counted": "pluralize"}

STATUS_MEMBERS: Final = {
    "full_voters": "data_voters",
    "is_silent": "is_unreachable",
    "is_waiting": "awaits_bootstrap",
    "judged": "with_flaws",
    "lags": "has_lagging_node",
    "missing": "unready_reasons",
    "row": "node",
    "stranded": "stranded_reason",
    "tolerance": "tolerance_text",
    "with_data": "live_data_nodes",
}
NODE_REPORT_MEMBERS: Final = {
    "is_away": "is_unreachable_learner",
    "told": "with_status_reply",
    "with_answer": "with_status_reply",
}
LOCAL_NODE_MEMBERS: Final = {
    "bury": "clean_up",
    "hides_data": "would_ignore_disk_data",
    "reached_at": "local_address",
    "set_aside": "move_aside",
}
LOCK_MEMBERS: Final = {"release": "_release", "renew": "_renew", "take": "_try_acquire"}
OPERATOR_MEMBERS: Final = {
    "judged_status": "health",
    "put_back": "restore_keys",
    "rescue": "backup_from_survivor",
    "take_over": "import_from_redis",
}
OPERATOR_KEYWORDS: Final = {"only_look": "dry_run"}
MANAGER_MEMBERS: Final = {"restore_past": "restore_to_time"}
STORE_MEMBERS: Final = {
    "add_follower": "add_observer",
    "begin": "apply_steps",
    "drop_follower": "remove_observer",
    "due": "expired_keys",
    "due_bytes": "expired_bytes",
    "expect": "cache_decoded",
    "expect_sets": "cache_decoded_sets",
    "follow": "set_observers",
    "has_due": "has_expired_keys",
    "let_keep_changes": "set_change_keeper",
    "looking": "viewed_at",
    "moved_away": "migrated_error",
    "other_shards": "migrated_shards",
    "read_run": "read_commands",
    "require_program": "check_version_supported",
    "set_together": "apply_fast_path_sets",
    "strings": "get_strings",
    "system_text": "system_value",
    "take_job_news": "take_script_results",
}
STORE_FIELDS: Final = {
    "agreement": "cluster_level",
    "followers": "observers",
    "handover": "migration",
    "job_answers": "script_results",
    "jobs": "forwarded_scripts",
    "moment": "context",
    "users_revision": "acl_revision",
}
SERVER_MEMBERS: Final = {"place_of": "slot_of", "places_max": "slots_max"}
STORE_KEYWORDS: Final = {
    "agreement": "cluster_level",
    "follower": "observer",
    "followers": "observers",
    "run": "commands",
}
SERVER_KEYWORDS: Final = {"why": "reason"}
REDIRECT_MEMBERS: Final = {"place": "address_for_slot"}  # of NotPrimaryError and its subclasses
