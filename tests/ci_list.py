"""Lists the long tests that CI runs, grouped by guarantee, and those that run only for a release.

An entry is a folder, module, test or case below ``tests/``. docs/GUARANTEES.md states G1 to G10.

Rule 1: the narrowest entry that names a test decides. An unlisted test runs in CI, and no whole
folder may be release-only, so a new module can't drop out unnoticed.
Rule 2: a case with the marker ``exhaustive`` is always release-only. That is how a module
samples its own matrix: see ``support/sampling.py``.
Rule 3: the fast tests of every module run in CI, with the README's command.

``conftest.py`` applies the list. ``project/test_ci.py`` checks it, also against the table of mutants.
"""

import re
from collections.abc import Mapping
from typing import Final

# The marker expression for all tests that the README's command or `make proofs` selects.
CI_MARKERS: Final = "acceptance or not (slow or proof or cluster) or not exhaustive"

IN_CI: Final = {
    "Most guarantees at once, in the two simulations and in one chaos run": """
        cluster/chaos/test_chaos.py::test_cluster_stays_linearizable_under_injected_faults[kill]
        project/mutants/test_table.py::test_unmutated_simulation_passes_on_the_seeds_that_catch_mutants
        simulated/consensus
        simulated/whole_system
    """,
    "G1: no acknowledged write is lost": """
        cluster/crash_points/test_crash_points.py
        cluster/crash_points/test_power_loss.py
        kvstore/node/persistence/test_state_db_damage.py::test_backup_with_a_flipped_bit_or_a_truncated_end_fails_verification
        raft/driver
        raft/storage
    """,
    "G2: reads are fresh, and transactions and scripts are atomic, also at a limit": """
        cluster/test_replica_reads.py
        kvstore/node/scripts
        kvstore/node/scripts/test_scheduler.py::test_concurrent_writes_wait_for_a_script_that_deletes_many_keys
        kvstore/node/scripts/test_scheduler.py::test_script_reruns_after_a_conflicting_concurrent_write
        cluster/limits
    """,
    "G3: there is no split brain": """
        cluster/test_cut_off_node.py
        kvstore/node/bootstrap/test_bootstrap_matrix.py
        raft/test_node.py
    """,
    "G4: errors are clear, and a retry is applied once": """
        cluster/test_sessions.py
        cluster/test_three_nodes.py
        kvstore/node/execution/test_resume.py
        raft/requests
    """,
    "G5: an expired key never comes back": """
        cluster/test_cluster_time.py
        kvstore/store/state/test_levels.py
    """,
    "G6: all nodes have the same data": """
        kvstore/node/persistence
        kvstore/store/state
        raft/test_halt.py
    """,
    "G7: failover is automatic and quick": """
        kvstore/proxy/test_hangs.py
        raft/core
    """,
    "G8: bad input does no harm": """
        fuzzing/test_fuzzing.py
        kvstore/protocol
        kvstore/node/connections
        kvstore/node/execution
        kvstore/node/http
        raft/transport
    """,
    "G9: upgrades, restores and other routine operations lose no data": """
        cluster/test_upgrades.py
        cluster/test_upgrade_under_transactions.py
        kvstore/manager
        project/guides/test_guides.py::test_each_step_of_the_operations_guides_prints_the_documented_output[five_machines]
        compatibility/releases
        simulated/whole_system/test_recovery_recipes.py
    """,
    "G10: nobody without the right does anything": """
        kvstore/node/access
        cluster/test_security.py
        kvstore/proxy/test_access.py
        kvstore/system/test_other_users.py
    """,
    "G11: clients of a living node, of kvstore.redis and of kv-proxy notice no failover": """
        cluster/test_any_node.py
        kvstore/proxy/test_caches.py
        kvstore/proxy/test_cuts.py
        kvstore/proxy/test_early_close.py
        kvstore/proxy/test_failures.py
        kvstore/proxy/test_library_retries.py
        kvstore/proxy/test_subscribers.py
        kvstore/redis_client/test_failover.py
    """,
    "G12: a queued job is handed out, whichever node or worker dies": """
        kvstore/node/feeds/blocking
    """,
    "G13: any node answers for the whole cluster": """
        cluster/test_cluster_query.py
        kvstore/node/server_commands
    """,
    "G14: a rule holds on every request path": """
        cluster/request_paths
        compatibility/redis_replies/test_mixes.py
    """,
    "G15: the status is never better than the truth": """
        kvstore/health
        cluster/test_node_without_lua.py
    """,
    "G16: what a client has set or begun holds, or ends with an error": """
        cluster/interrupted_clients
        kvstore/node/feeds
    """,
    "G17: load causes no failure, and no client waits without need": """
        cluster/test_cleanup_pace.py
        kvstore/node/overload/test_fairness.py
        kvstore/node/overload/test_overtaking.py
        kvstore/proxy/test_memory.py::test_long_reply_arrives_whole_before_the_proxy_closes
        kvstore/proxy/test_memory.py::test_proxy_keeps_a_long_reply_only_if_it_must_and_only_once
        kvstore/proxy/test_pool_dials.py
        raft/core/test_automatic_transfers.py
        simulated/timer_waits
    """,
    "G18: trouble leaves no trace": """
        cluster/crash_points/test_full_disk.py
        simulated/whole_system/test_seeds.py
    """,
    "G19: a cure does less harm than its trouble, and background work ends": """
        kvstore/node/backups
        kvstore/node/bootstrap
        kvstore/node/connections/test_login_limit.py
        kvstore/node/memory
        simulated/whole_system/test_seeds.py
    """,
    "G21: an idle connection costs nothing": """
        kvstore/node/connections/test_client_timeouts.py
        kvstore/proxy/test_pool.py
    """,
    "G22: no default gives a wrong result, or loses data": """
        kvstore/django/test_tasks.py::test_django_task_unknown_to_the_worker_waits_for_a_newer_worker
        kvstore/manager/test_backup.py::test_backup_replaces_only_an_earlier_backup_of_the_same_data
        kvstore/manager/test_export_import.py::test_import_of_a_file_replaces_keys_only_if_it_is_forced
        kvstore/manager/test_export_import.py::test_resumed_import_keeps_what_others_have_written_meanwhile
        kvstore/manager/test_export_import.py::test_file_is_imported_again_without_force_after_a_bad_line_was_corrected
        kvstore/node/scripts/test_scheduler.py::test_redis_log_writes_a_bounded_number_of_lines_to_the_nodes_log
    """,
    "Commands, files and client libraries work as with Redis": """
        compatibility/redis_replies
        compatibility/redis_files
        kvstore/store/data
        kvstore/store/data/engine/test_blocks.py::test_storage_for_large_hashes_behaves_like_a_python_dict
        compatibility/libraries
        compatibility/libraries/bursts/test_bursts.py::test_library_behaves_as_with_redis[bullmq-primary]
        compatibility/libraries/bursts/test_bursts.py::test_library_behaves_as_with_redis[bullmq-proxy]
        compatibility/libraries/bursts/test_bursts.py::test_library_behaves_as_with_redis[celery-kvstore.redis]
        compatibility/libraries/bursts/test_bursts.py::test_library_behaves_as_with_redis[celery-primary]
        compatibility/libraries/bursts/test_bursts.py::test_library_behaves_as_with_redis[celery-proxy]
    """,
    "The package installs, and the README runs as printed": """
        project/test_packaging.py
        project/test_readme.py
    """,
}

BEFORE_A_RELEASE: Final = {
    "The guides, the manual's commands, and the examples of the last release": """
        project/guides/test_guides.py
        compatibility/releases/test_examples.py
        compatibility/releases/test_todays_examples.py::test_shell_commands_of_each_manual_page_succeed_in_order
    """,
    "Other platforms and packages, and third-party programs": """
        kvstore/cli/test_kubernetes_hooks.py
        kvstore/django/test_tasks.py
        kvstore/node/feeds/psync/test_real_replica.py
        kvstore/testing/test_fixtures.py
        compatibility/libraries/bursts/test_bursts.py
        compatibility/libraries/queues/test_full_cluster.py
        compatibility/libraries/queues/test_queues.py
        compatibility/libraries/recipes/test_recipes.py
        compatibility/libraries/recipes/test_settings.py
        compatibility/libraries/test_node.py
        compatibility/libraries/test_proxy_examples.py
        project/test_client_package.py
        compatibility/test_on_a_mac.py
        project/test_packaging.py::test_pytest_finds_the_plugin_and_runs_the_example_of_the_guide
        project/test_raft_alone.py
    """,
    "Whether the tests notice a store that is broken on purpose": """
        cluster/chaos/test_chaos.py::test_chaos_run_detects_that_a_store_loses_writes
        cluster/limits/test_matrix.py::test_real_redis_still_refuses_the_same_requests_as_in_the_recording
        cluster/limits/test_matrix.py::test_requests_tested_on_a_full_node_succeed_on_a_healthy_node
        project/mutants/test_mutants.py
        simulated/consensus/test_simulation.py::test_simulation_reaches_every_branch_of_the_default_replication_policy
        simulated/whole_system/test_mutants.py
    """,
    "Further runs of real nodes under load": """
        cluster/chaos/test_busy_primary.py
        cluster/chaos/test_early_failover.py
        cluster/chaos/test_top.py
        cluster/chaos/test_upgrades.py
        cluster/crash_points/test_disk_faults.py
        cluster/crash_points/test_full_disk.py::test_secondary_with_a_full_disk_catches_up_after_old_keys_are_deleted
        cluster/test_large_values.py
        cluster/test_local_learner.py
        cluster/test_request_groups.py
        cluster/test_snapshots.py
        cluster/test_tracking.py::test_client_side_caches_keep_no_stale_value_across_a_failover
        kvstore/proxy/test_assumptions.py::test_proxy_disconnects_a_client_whose_script_was_lost_in_a_failover
        kvstore/proxy/test_assumptions.py::test_one_client_cannot_evict_the_scripts_of_another_from_the_proxy
        kvstore/node/execution/test_resume_model.py
    """,
    "Further operations on real nodes": """
        kvstore/cli/test_memory.py
        cluster/test_joining.py
        cluster/test_witness.py
        kvstore/system/test_host_checks.py
        kvstore/node/persistence/test_small_disks.py
        kvstore/proxy/test_access.py::test_proxy_and_client_refuse_a_node_below_level_11_and_name_the_step
        kvstore/redis_client/test_discovery.py
        kvstore/redis_client/test_servers.py
        kvstore/node/connections/test_server.py::test_nodes_find_each_other_again_after_all_their_ports_change
        kvstore/node/connections/test_server.py::test_every_command_listed_in_the_help_text_is_accepted
        kvstore/testing/test_cluster.py
        kvstore/manager/test_backup.py
        kvstore/manager/test_export_import.py
        kvstore/manager/test_manager.py
        kvstore/manager/test_members.py
        kvstore/manager/test_nodes_started_by_hand.py
        kvstore/manager/test_operations.py
        kvstore/manager/test_key_restore.py
        kvstore/manager/test_point_in_time.py
        kvstore/manager/test_remote_cluster.py
        kvstore/manager/test_single_node.py
    """,
    "Further comparisons with Redis": """
        compatibility/redis_replies/test_differential.py::test_replies_to_random_requests_match_a_live_redis
        compatibility/redis_replies/test_effects.py
        compatibility/redis_replies/test_pipelines.py
        compatibility/redis_replies/test_proxy.py
    """,
    "Large data, memory, and long sweeps": """
        kvstore/client/test_processes.py::test_interrupt_at_any_point_of_a_client_write_leaks_nothing
        kvstore/store/data/engine/test_block_strings.py
        kvstore/store/data/engine/test_blocks.py
        kvstore/store/data/engine/test_bulk_load.py
        kvstore/node/bootstrap/test_bootstrap_matrix.py::test_exactly_one_node_bootstraps_in_any_order_of_events
        kvstore/proxy/test_feedback_loop.py
        kvstore/proxy/test_memory.py
        kvstore/redis_client/test_interruptions.py
        kvstore/node/scripts/test_scheduler.py
        kvstore/node/memory/test_eviction_hit_rates.py
        kvstore/store/state/test_memory_budget.py
        kvstore/node/persistence/test_save_memory.py
        kvstore/store/state/test_sessions.py::test_memory_estimate_for_10000_sessions_is_within_20_percent_of_rss
        kvstore/node/persistence/test_state_db_damage.py
        kvstore/store/state/test_store.py::test_million_small_keys_fit_in_the_expected_amount_of_memory
        kvstore/node/persistence/test_temporary_files.py
        cluster/request_paths/test_reference_cycles.py
        simulated/consensus/test_simulation.py::test_simulation_of_many_seeds_breaks_no_invariant
    """,
}


def entries(groups: Mapping[str, str]) -> set[str]:
    """Return the entries of all groups as pytest node ids."""
    return {f"tests/{entry}" for group in groups.values() for entry in group.split()}


def names_of(node_id: str) -> list[str]:
    """Return the ids of a case and of its test, class, module and folders, narrowest first."""
    test = node_id.partition("[")[0]
    return [node_id, test, *reversed([test[: at.start()] for at in re.finditer("/|::", test)])]


_IS_LEFT_OUT: Final = dict.fromkeys(entries(IN_CI), False) | dict.fromkeys(
    entries(BEFORE_A_RELEASE), True
)


def is_left_to_the_release(node_id: str) -> bool:
    return next((_IS_LEFT_OUT[name] for name in names_of(node_id) if name in _IS_LEFT_OUT), False)
