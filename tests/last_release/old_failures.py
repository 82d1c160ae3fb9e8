"""The tests of the last release that must fail now. Empty the list when `tests/fixtures/releases.py` gets a new release."""

from dataclasses import dataclass


@dataclass(frozen=True)
class Change:
    # The ids of the tests that the change fails, as pytest prints them.
    tests: tuple[str, ...]
    # What users gain from the change.
    gain: str
    # Words with which CHANGELOG.md tells users of the change.
    changelog: str
    # Words of the upgrade step in CHANGELOG.md, if a user must act.
    upgrade_step: str | None = None


EXPECTED: tuple[Change, ...] = (
    Change(
        tests=(
            "tests/field/test_directories.py::test_revisions_that_may_share_files_fail_doctor[v1--True]",
            "tests/field/test_other_weights.py::test_declared_store_counts_like_one_that_the_engine_shows",
            "tests/field/test_other_weights.py::test_new_path_gets_its_salt_while_the_agent_is_down",
            "tests/field/test_other_weights.py::test_passed_requests_share_no_salt_between_pools[-/new/m-1]",
            "tests/field/test_other_weights.py::test_passed_requests_share_no_salt_between_pools"
            r"[# TYPE vllm:mooncake_store_operation_total counter\n-/new/m-1]",
            "tests/field/test_unindexed_stores.py::test_hit_on_another_engine_earns_the_store_credit[setting]",
            "tests/field/test_unindexed_stores.py::test_hit_on_another_engine_earns_the_store_credit[sglang]",
            "tests/field/test_unindexed_stores.py::test_hit_on_another_engine_earns_the_store_credit[vllm]",
        ),
        gain="New weights at an old path get no stored blocks of the old weights, which would corrupt their responses.",
        changelog="Unnamed weights share no stored blocks",
        upgrade_step="If engines have a store or a directory, and nothing names their weights",
    ),
    Change(
        tests=(
            "tests/field/test_first_wave.py::test_every_error_code_begins_at_zero",
            "tests/field/test_live_facts.py::test_adapter_that_is_replaced_on_an_engine_stays",
            "tests/field/test_other_weights.py::test_adapter_from_two_paths_is_rejected[kv]",
            "tests/field/test_other_weights.py::test_adapter_from_two_paths_is_rejected[pass-through]",
        ),
        gain="An adapter's clients get responses during its rolling update, instead of status 503.",
        changelog="The error `adapter_conflict` is gone",
    ),
    Change(
        tests=("tests/field/test_apply.py::test_tenant_keeps_its_caches_but_a_deleted_name_does_not",),
        gain="An operator sees which key an apply adds or revokes, and not only how many.",
        changelog="Differences, the history and the access log name each key",
    ),
    Change(
        tests=("tests/field/test_maintenance.py::test_status_names_the_release_of_each_process",),
        gain="Feature level 4 lets the index keep named keys, revoked keys and the history's events.",
        changelog="the cluster reaches feature level 4",
        upgrade_step="If you want time to go back to 0.11.0",
    ),
    Change(
        # The test adds `access_log = true` to a new file, which then has that key twice.
        tests=("tests/field/test_config_command.py::test_added_router_gets_the_sections_and_files_of_others",),
        gain="A new cluster has a record of its requests when its first incident comes.",
        changelog="New files of `cairn config` turn the access log on",
    ),
    Change(
        tests=("tests/field/test_logs.py::test_doubtful_log_withholds_the_verdict[unit of times]",),
        gain="Replay doesn't take the seconds of a log with pauses for milliseconds, which made its load a thousand times too high.",
        changelog="add `--time-unit` where Cairn now asks for it",
        upgrade_step="If you replay a log whose numeric times have no unit",
    ),
    Change(
        tests=(
            "tests/field/test_sizing.py::test_advised_settings_are_valid_and_give_the_share"
            "[--capacity-tokens 9000 --kv-bytes-per-token 4-shared_store---tier-gib 256 --tier-dir /mnt/cairn-tier]",
        ),
        gain="The plan saves the same engine with one flag of vLLM, instead of a shared store.",
        changelog="A plan names a `--max-num-batched-tokens` that saves an engine",
    ),
    Change(
        # The tests make up pages that lack fields which every router sends.
        tests=(
            "tests/field/test_on_call.py::test_causes_of_all_routers_are_added",
            "tests/field/test_on_call.py::test_load_balancer_makes_no_router_count_twice[False-1-missing1]",
            "tests/field/test_on_call.py::test_load_balancer_makes_no_router_count_twice[True-2-missing0]",
            "tests/field/test_on_call.py::test_token_goes_only_to_routers_and_the_rest_is_named",
        ),
        gain="A report never shows a zero for a figure that it couldn't read.",
        changelog="Commands name a router whose page lacks a field",
    ),
    Change(
        # The test makes up a response of the router for the console, without the new field `remedy`.
        tests=("tests/console/test_console.py::test_queue",),
        gain="The console names the role that lacks engines, so an operator adds the right ones.",
        changelog="the engines needed by role",
    ),
    Change(
        tests=(
            "tests/deploy/test_config_check.py::test_fault_is_named_and_later_files_are_checked"
            '[prod.toml-listen = "127.0.0.1:1"-(?s)file of `cairn apply`.*line 1]',
        ),
        gain="CI finds faults in the chart's `router.fleet` too. The error now says \"a fleet's file\", which fits both places.",
        changelog="`cairn config check` also takes the Helm chart's values",
    ),
)
