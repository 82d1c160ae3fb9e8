"""Each fault of the reference fleet fires its alert, whose text leads to the cause."""

import re
from statistics import mode

import pytest
from fleet_faults import ALERT_SPEED, FAULTS
from reference_fleet import running_fleet
from testkit import wait_until
from traffic import running_traffic

pytestmark = pytest.mark.soak


def what_the_engineer_reads(fleet, symptom):
    """The text of the expected alert, and the output of the commands that it names. Empty while it doesn't fire."""
    if symptom.alert is None:
        return fleet.doctor().text
    wanted = {"alertname": symptom.alert, **symptom.labels}
    texts = [alert["annotations"] for alert in fleet.prometheus.firing() if wanted.items() <= alert["labels"].items()]
    text = "".join(f"{each['summary']}\n{each['description']}\n" for each in texts)
    if "`cairn status`" in text:
        text += fleet.cairn("status").text
    if "`cairn.notable=failed`" in text and fleet.jaeger:
        text += f"most failed traces: {mode(fleet.jaeger.workers_of_failed_requests() or ['none'])}\n"
    return text + fleet.doctor().text if "`cairn doctor`" in text else text


@pytest.mark.parametrize("fault", FAULTS)
def test_alert_leads_to_the_cause(fault, tmp_path):
    with running_fleet(tmp_path, ALERT_SPEED) as fleet, running_traffic(fleet) as traffic:
        traffic.warm_up()
        symptom = FAULTS[fault](fleet, traffic)

        def names_the_cause():
            text = what_the_engineer_reads(fleet, symptom)
            assert re.search(symptom.cause, text), f"{text}\nfiring: {[alert['labels'] for alert in fleet.prometheus.firing()]}"
            return True

        wait_until(symptom.cause, names_the_cause, seconds=180, pause=3, ignore=(AssertionError,))
        fired = fleet.prometheus.query(f'count_over_time(ALERTS{{alertstate="firing"}}[{traffic.seconds_since_warm()}s])')
        print(*(labels for labels, _ in fired), sep="\n")
        assert symptom.pages or [labels for labels, _ in fired if labels["severity"] == "critical"] == []
        assert [labels for labels, _ in fired if labels.get("check", "").startswith("lost_hits")] == []
        # Routers that lose the index have an alert of their own, which these two would repeat.
        assert [labels for labels, _ in fired if {"CairnRouterViewStale", "cluster_configuration"} & set(labels.values())] == []
