"""The alias table of this package: released names of class members, with their current names."""

from typing import Final

OPERATOR_MEMBERS: Final = {
    "judged_status": "health",
    "put_back": "restore_keys",
    "rescue": "backup_from_survivor",
    "take_over": "import_from_redis",
}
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
