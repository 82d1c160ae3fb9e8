# Unit tests of the alert rules: `promtool test rules tests/deploy/alerts_test.yml`. Together, the clusters `broken` and `gone` make every
# alert fire.
rule_files:
  - ../../deploy/prometheus/alerts.yml

evaluation_interval: 1m

tests:
  - name: healthy
    interval: 1m
    input_series:
      - {series: 'cairn_router_target_requests_total{instance="r1", pool="m", outcome="in_time"}', values: "0+100x40"}
      - {series: 'cairn_router_target_requests_total{instance="r1", pool="m", outcome="slow_response"}', values: "0+8x40"}
      - {series: 'up{job="cairn-router", instance="r1"}', values: "1x40"}
      - {series: 'cairn_router_in_flight{instance="r1"}', values: "3x40"}
      - {series: 'cairn_router_ready{instance="r1"}', values: "1x40"}
      - {series: 'cairn_router_ready{instance="r2"}', values: "0x40"}
      - {series: 'cairn_router_findings{instance="r1", pool="m", check="mixed_limits", severity="note"}', values: "1x40"}
      - {series: 'cairn_router_requests_total{instance="r1", endpoint="chat", status="2xx"}', values: "0+6000x40"}
      - {series: 'cairn_router_requests_total{instance="r1", endpoint="chat", status="4xx"}', values: "0+900x40"}
      - {series: 'cairn_router_requests_total{instance="r1", endpoint="chat", status="503"}', values: "0+6x40"}
      # One of few requests failed.
      - {series: 'cairn_router_requests_total{instance="r2", endpoint="chat", status="2xx"}', values: "0+1x40"}
      - {series: 'cairn_router_requests_total{instance="r2", endpoint="chat", status="503"}', values: "0x20 1x20"}
      - {series: 'cairn_router_streams_ended_total{instance="r1", reason="done"}', values: "0+6000x40"}
      - {series: 'cairn_router_streams_ended_total{instance="r1", reason="client_gone"}', values: "0+600x40"}
      - {series: 'cairn_router_streams_ended_total{instance="r1", reason="upstream_cut"}', values: "0+6x40"}
      - {series: 'cairn_router_ttft_seconds_bucket{instance="r1", le="0.5"}', values: "0+6000x40"}
      - {series: 'cairn_router_ttft_seconds_bucket{instance="r1", le="+Inf"}', values: "0+6000x40"}
      - {series: 'cairn_router_overhead_seconds_bucket{instance="r1", le="0.001"}', values: "0+6000x40"}
      - {series: 'cairn_router_overhead_seconds_bucket{instance="r1", le="+Inf"}', values: "0+6000x40"}
      # The tests begin at the Unix time 0.
      - {series: 'cairn_certificate_expiration_timestamp_seconds{instance="r1", setting="tls_cert_file"}', values: "1300000x40"}
      - {series: 'cairn_credentials_refused{instance="r1"}', values: "0x40"}
      - {series: 'cairn_router_prediction_drift_ratio{instance="r1"}', values: "0.01x40"}
      - {series: 'cairn_router_decisions_total{instance="r1", policy="kv", basis="tokens"}', values: "0+6000x40"}
      - {series: 'cairn_router_decisions_total{instance="r1", policy="kv", basis="text"}', values: "0+60x40"}
      - {series: 'cairn_router_view_age_ms{instance="r1"}', values: "120x40"}
      - {series: 'cairn_router_configuration_version{instance="r1"}', values: "3x40"}
      - {series: 'cairn_router_view_applied_index{instance="r1"}', values: "0+100x40"}
      - {series: 'cairn_agent_engine_up{instance="a1", engine="http://e1:8000"}', values: "1x40"}
      - {series: 'cairn_agent_engine_up{instance="a1", engine="http://e2:8000"}', values: "1x40"}
      - {series: 'cairn_agent_silent{instance="a1", source="e1"}', values: "0x40"}
      - {series: 'cairn_agent_exact{instance="a1", source="e1"}', values: "1x40"}
      - {series: 'cairn_agent_refused_total{instance="a1", source="e1", reason="malformed"}', values: "2x40"}
      - {series: 'cairn_agent_refused_total{instance="a1", source="e1", reason="duplicate"}', values: "0+1x40"}
      - {series: 'cairn_agent_directory_trouble{instance="a1", directory="/kv", trouble="space"}', values: "0x40"}
      - {series: 'cairn_agent_index_connected{instance="a1"}', values: "1x40"}
      - {series: 'cairn_index_members{job="cairn-index", instance="i1"}', values: "2x40"}
      - {series: 'cairn_index_members{job="cairn-index", instance="i2"}', values: "2x40"}
      # A node that is cut off alone doesn't stop the index.
      - {series: 'cairn_index_quorum_age_ms{job="cairn-index", instance="i1"}', values: "40x40"}
      - {series: 'cairn_index_quorum_age_ms{job="cairn-index", instance="i2"}', values: "90000x40"}
      - {series: 'cairn_index_disk_full{instance="i1"}', values: "0x40"}
      - {series: 'cairn_index_disk_alarm{instance="i1"}', values: "0x40"}
      - {series: 'cairn_index_read_age_ms{instance="i1"}', values: "40x40"}
      - {series: 'cairn_index_snapshot_failing{instance="i1"}', values: "0x40"}
      - {series: 'cairn_index_commit_seconds_bucket{instance="i1", le="0.01"}', values: "0+6000x40"}
      - {series: 'cairn_index_commit_seconds_bucket{instance="i1", le="+Inf"}', values: "0+6000x40"}
    promql_expr_test:
      - expr: ALERTS
        eval_time: 24m
        exp_samples: []
      - expr: ALERTS
        eval_time: 40m
        exp_samples: []

  - name: broken
    interval: 1m
    input_series:
      - {series: 'cairn_router_target_requests_total{instance="r1", pool="m", outcome="in_time"}', values: "0+100x40"}
      - {series: 'cairn_router_target_requests_total{instance="r1", pool="m", outcome="slow_response"}', values: "0+20x40"}
      - {series: 'up{job="prod/cairn-router", instance="r2"}', values: "0x40"}
      - {series: 'cairn_router_in_flight{instance="r1"}', values: "3x40"}
      - {series: 'cairn_router_ready{instance="r1"}', values: "0x40"}
      - {series: 'cairn_router_findings{instance="r1", pool="m", check="stalled", severity="error"}', values: "1x40"}
      - {series: 'cairn_router_requests_total{instance="r1", endpoint="chat", status="2xx"}', values: "0+6000x40"}
      - {series: 'cairn_router_requests_total{instance="r1", endpoint="chat", status="503"}', values: "0+600x40"}
      - {series: 'cairn_router_streams_ended_total{instance="r1", reason="done"}', values: "0+6000x40"}
      - {series: 'cairn_router_streams_ended_total{instance="r1", reason="upstream_cut"}', values: "0+120x40"}
      - {series: 'cairn_router_ttft_seconds_bucket{instance="r1", le="15"}', values: "0+5000x40"}
      - {series: 'cairn_router_ttft_seconds_bucket{instance="r1", le="45"}', values: "0+6000x40"}
      - {series: 'cairn_router_ttft_seconds_bucket{instance="r1", le="+Inf"}', values: "0+6000x40"}
      - {series: 'cairn_router_overhead_seconds_bucket{instance="r1", le="0.1"}', values: "0+5000x40"}
      - {series: 'cairn_router_overhead_seconds_bucket{instance="r1", le="0.5"}', values: "0+6000x40"}
      - {series: 'cairn_router_overhead_seconds_bucket{instance="r1", le="+Inf"}', values: "0+6000x40"}
      - {series: 'cairn_certificate_expiration_timestamp_seconds{instance="r1", setting="tls_cert_file"}', values: "866400x40"}
      - {series: 'cairn_certificate_expiration_timestamp_seconds{instance="r2", setting="tls_cert_file"}', values: "3000x40"}
      - {series: 'cairn_credentials_refused{instance="r1"}', values: "1x40"}
      - {series: 'cairn_router_prediction_drift_ratio{instance="r1"}', values: "0.4x40"}
      - {series: 'cairn_router_decisions_total{instance="r1", policy="kv", basis="tokens"}', values: "0+600x40"}
      - {series: 'cairn_router_decisions_total{instance="r1", policy="kv", basis="text"}', values: "0+6000x40"}
      - {series: 'cairn_router_view_age_ms{instance="r1"}', values: "60000x40"}
      - {series: 'cairn_router_view_applied_index{instance="r1"}', values: "7x40"}
      - {series: 'cairn_router_view_age_ms{instance="r2"}', values: "60000x40"}
      - {series: 'cairn_router_configuration_version{instance="r2"}', values: "3x40"}
      - {series: 'cairn_agent_engine_up{instance="a1", engine="http://e1:8000"}', values: "0x40"}
      - {series: 'cairn_agent_engine_up{instance="a1", engine="http://e2:8000"}', values: "0x40"}
      - {series: 'cairn_agent_engine_up{instance="a1", engine="http://e3:8000"}', values: "0x40"}
      - {series: 'cairn_agent_engine_up{instance="a1", engine="http://e4:8000"}', values: "1x40"}
      - {series: 'cairn_agent_silent{instance="a1", source="e1"}', values: "1x40"}
      - {series: 'cairn_agent_exact{instance="a1", source="e1"}', values: "0x40"}
      - {series: 'cairn_agent_refused_total{instance="a1", source="e1", reason="malformed"}', values: "0+5x40"}
      - {series: 'cairn_agent_directory_trouble{instance="a1", directory="/kv", trouble="space"}', values: "1x40"}
      - {series: 'cairn_agent_index_connected{instance="a1"}', values: "0x40"}
      - {series: 'cairn_index_members{job="cairn-index", instance="i1"}', values: "3x40"}
      - {series: 'cairn_index_quorum_age_ms{job="cairn-index", instance="i1"}', values: "90000x40"}
      - {series: 'cairn_index_disk_full{instance="i1"}', values: "1x40"}
      - {series: 'cairn_index_disk_alarm{instance="i1"}', values: "1x40"}
      - {series: 'cairn_index_disk_alarm{instance="i2"}', values: "1x40"}
      - {series: 'cairn_index_read_age_ms{instance="i1"}', values: "90000x40"}
      - {series: 'cairn_index_snapshot_failing{instance="i1"}', values: "1x40"}
      - {series: 'cairn_index_commit_seconds_bucket{instance="i1", le="0.5"}', values: "0+5000x40"}
      - {series: 'cairn_index_commit_seconds_bucket{instance="i1", le="1"}', values: "0+6000x40"}
      - {series: 'cairn_index_commit_seconds_bucket{instance="i1", le="+Inf"}', values: "0+6000x40"}
    promql_expr_test:
      - expr: count by (alertname, severity) (ALERTS{alertstate="firing"})
        eval_time: 40m
        exp_samples:
          - {labels: '{alertname="CairnNoRouterReady", severity="critical"}', value: 1}
          - {labels: '{alertname="CairnTargetDown", severity="warning"}', value: 1}
          - {labels: '{alertname="CairnRequestsFailing", severity="critical"}', value: 1}
          - {labels: '{alertname="CairnTargetsMissed", severity="warning"}', value: 1}
          - {labels: '{alertname="CairnEnginesSick", severity="warning"}', value: 1}
          - {labels: '{alertname="CairnStreamsCut", severity="warning"}', value: 1}
          - {labels: '{alertname="CairnCertificateExpiring", severity="warning"}', value: 2}
          - {labels: '{alertname="CairnCertificateExpiring", severity="critical"}', value: 1}
          - {labels: '{alertname="CairnCredentialsRefused", severity="warning"}', value: 1}
          - {labels: '{alertname="CairnSlowFirstToken", severity="warning"}', value: 1}
          - {labels: '{alertname="CairnSlowRouter", severity="warning"}', value: 1}
          - {labels: '{alertname="CairnPredictionsWrong", severity="warning"}', value: 1}
          - {labels: '{alertname="CairnTokensUnknown", severity="warning"}', value: 1}
          - {labels: '{alertname="CairnDirectoryTrouble", severity="warning"}', value: 1}
          - {labels: '{alertname="CairnManyEnginesDown", severity="critical"}', value: 1}
          - {labels: '{alertname="CairnEngineDown", severity="warning"}', value: 3}
          - {labels: '{alertname="CairnEngineSilent", severity="warning"}', value: 1}
          - {labels: '{alertname="CairnCacheStateInexact", severity="warning"}', value: 1}
          - {labels: '{alertname="CairnEventsRejected", severity="warning"}', value: 1}
          - {labels: '{alertname="CairnIndexWithoutQuorum", severity="critical"}', value: 1}
          - {labels: '{alertname="CairnIndexMemberMissing", severity="warning"}', value: 1}
          - {labels: '{alertname="CairnIndexDiskFull", severity="critical"}', value: 2}
          - {labels: '{alertname="CairnIndexSnapshotFailing", severity="warning"}', value: 1}
          - {labels: '{alertname="CairnIndexSlowCommits", severity="warning"}', value: 1}
          - {labels: '{alertname="CairnIndexNodeBehind", severity="warning"}', value: 1}
          - {labels: '{alertname="CairnAgentDisconnected", severity="warning"}', value: 1}
          - {labels: '{alertname="CairnRouterViewStale", severity="warning"}', value: 1}
          - {labels: '{alertname="CairnRouterCutOff", severity="warning"}', value: 1}
    alert_rule_test:
      - alertname: CairnCertificateExpiring
        eval_time: 40m
        exp_alerts:
          - exp_labels: {severity: warning, instance: r1, setting: tls_cert_file}
            exp_annotations:
              summary: The certificate in tls_cert_file of r1 ends in 10d 0h 0m 0s.
              description: &remedy >-
                Then connections between hosts fail. Write a new certificate and key to the same files on that host; a new authority goes into
                the tls_ca_file of every host first. Processes read the files without a restart, and this alert ends.
          - exp_labels: {severity: warning, instance: r2, setting: tls_cert_file}
            exp_annotations: {summary: The certificate in tls_cert_file of r2 ends in 10m 0s., description: *remedy}
          - exp_labels: {severity: critical, instance: r2, setting: tls_cert_file}
            exp_annotations:
              summary: The certificate in tls_cert_file of r2 ends in 10m 0s.
              description: Then connections between hosts fail. Do now what the warning of the same name says.
      - alertname: CairnRequestsFailing
        eval_time: 40m
        exp_alerts:
          - exp_labels: {severity: critical, instance: r1}
            exp_annotations:
              summary: 10.91% of the requests to r1 are rejected, fail or break off.
              description: >-
                cairn_router_refused_total names the reason of errors that the router returned itself. `cairn status` shows which engines
                are healthy.

  - name: streams break off after status 200, and requests are rejected
    interval: 1m
    input_series:
      - {series: 'cairn_router_requests_total{instance="cut", endpoint="chat", status="2xx"}', values: "0+100x10"}
      - {series: 'cairn_router_streams_ended_total{instance="cut", reason="upstream_cut"}', values: "0+50x10"}
      - {series: 'cairn_router_requests_total{instance="full", endpoint="chat", status="429"}', values: "0+100x10"}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="CairnRequestsFailing", alertstate="firing"})
        eval_time: 10m
        exp_samples:
          - {labels: '{instance="cut"}', value: 1}
          - {labels: '{instance="full"}', value: 1}

  # The pool meets 98 % of its SLOs. `voice` misses all five in ten minutes, `rare` two of two, and `steady` five of twenty.
  - name: a small class misses its SLO
    interval: 2m
    input_series:
      - {series: 'cairn_router_target_requests_total{pool="m", class="default", outcome="in_time"}', values: "0+100x20"}
      - {series: 'cairn_router_target_requests_total{pool="m", class="default", outcome="late_first_token"}', values: "0x20"}
      - {series: 'cairn_router_target_requests_total{pool="m", class="voice", outcome="in_time"}', values: "0x20"}
      - {series: 'cairn_router_target_requests_total{pool="m", class="voice", outcome="late_first_token"}', values: "0+1x20"}
      - {series: 'cairn_router_target_requests_total{pool="m", class="rare", outcome="in_time"}', values: "0x20"}
      - {series: 'cairn_router_target_requests_total{pool="m", class="rare", outcome="late_first_token"}', values: "0+0.4x20"}
      - {series: 'cairn_router_target_requests_total{pool="m", class="steady", outcome="in_time"}', values: "0+3x20"}
      - {series: 'cairn_router_target_requests_total{pool="m", class="steady", outcome="late_first_token"}', values: "0+1x20"}
    alert_rule_test:
      - alertname: CairnTargetsMissed
        eval_time: 30m
        exp_alerts:
          - exp_labels: {severity: warning, pool: m, class: voice}
            exp_annotations:
              summary: 100% of the requests for m in the class voice miss their SLOs.
              description: >-
                `cairn doctor` names sick engines, missing engines, and prompts that are too long for their SLO. The metric's labels `outcome`
                and `tenant` say which SLO is missed, and for whom. `targets_out_of_reach` in /cairn/status names a pool's SLO that no fleet
                would meet.

  # In the release `b`, the class `batch` is an ordinary one.
  - name: only a batch class, or one with a loose SLO, may wait long
    interval: 1m
    input_series:
      - {series: 'cairn_router_batch_class{namespace="a", class="batch"}', values: "1x30"}
      - {series: 'cairn_router_ttft_seconds_bucket{namespace="a", pool="m", class="batch", le="15"}', values: "0x30"}
      - {series: 'cairn_router_ttft_seconds_bucket{namespace="a", pool="m", class="batch", le="45"}', values: "0+900x30"}
      - {series: 'cairn_router_ttft_seconds_bucket{namespace="a", pool="m", class="batch", le="+Inf"}', values: "0+900x30"}
      - {series: 'cairn_router_ttft_seconds_bucket{namespace="a", pool="m", class="default", le="15"}', values: "0+900x30"}
      - {series: 'cairn_router_ttft_seconds_bucket{namespace="a", pool="m", class="default", le="+Inf"}', values: "0+900x30"}
      - {series: 'cairn_router_ttft_seconds_bucket{namespace="a", pool="small", class="default", le="45"}', values: "0+5x30"}
      - {series: 'cairn_router_ttft_seconds_bucket{namespace="a", pool="small", class="default", le="+Inf"}', values: "0+5x30"}
      - {series: 'cairn_router_ttft_slo_seconds{namespace="a", pool="small", class="default"}', values: "10x30"}
      - {series: 'cairn_router_ttft_slo_seconds{namespace="a", pool="long", class="default"}', values: "60x30"}
      - {series: 'cairn_router_ttft_seconds_bucket{namespace="a", pool="long", class="default", le="45"}', values: "0+900x30"}
      - {series: 'cairn_router_ttft_seconds_bucket{namespace="a", pool="long", class="default", le="+Inf"}', values: "0+900x30"}
      - {series: 'cairn_router_ttft_seconds_bucket{namespace="b", pool="m", class="batch", le="45"}', values: "0+900x30"}
      - {series: 'cairn_router_ttft_seconds_bucket{namespace="b", pool="m", class="batch", le="+Inf"}', values: "0+900x30"}
    promql_expr_test:
      - expr: count by (namespace, pool, class) (ALERTS{alertname="CairnSlowFirstToken", alertstate="firing"})
        eval_time: 30m
        exp_samples:
          - {labels: '{namespace="a", pool="small", class="default"}', value: 1}
          - {labels: '{namespace="b", pool="m", class="batch"}', value: 1}

  # Two releases. All index nodes of one are gone, so only its routers notice. The other's index is well.
  - name: index gone
    interval: 1m
    input_series:
      - {series: 'cairn_router_in_flight{namespace="a", job="router", instance="r1"}', values: "0x10"}
      - {series: 'cairn_router_view_age_ms{namespace="a", job="router", instance="r1"}', values: "60000x10"}
      - {series: 'cairn_router_view_applied_index{namespace="a", job="router", instance="r1"}', values: "7x10"}
      - {series: 'cairn_router_view_age_ms{namespace="b", job="router", instance="r2"}', values: "60000x10"}
      - {series: 'cairn_router_view_applied_index{namespace="b", job="router", instance="r2"}', values: "7x10"}
      - {series: 'cairn_index_quorum_age_ms{namespace="b", job="index", instance="i1"}', values: "40x10"}
    promql_expr_test:
      - expr: count by (alertname, namespace) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="CairnIndexWithoutQuorum", namespace="a"}', value: 1}
          - {labels: '{alertname="CairnRouterViewStale", namespace="a"}', value: 1}
          - {labels: '{alertname="CairnRouterViewStale", namespace="b"}', value: 1}

  - name: a router without the present configuration fires one alert
    interval: 1m
    input_series:
      - {series: 'cairn_router_in_flight{job="running", instance="r"}', values: "0x10"}
      - {series: 'cairn_index_quorum_age_ms{job="index", instance="i"}', values: "40x10"}
      # Only the router that refuses a version reaches the index. The new one never has, and `file` follows its file.
      - {series: 'cairn_router_view_age_ms{job="running", instance="r"}', values: "60000x10"}
      - {series: 'cairn_router_view_applied_index{job="running", instance="r"}', values: "7x10"}
      - {series: 'cairn_router_configuration_version{job="running", instance="r"}', values: "3x10"}
      - {series: 'cairn_router_findings{job="running", instance="r", check="cluster_configuration", severity="error"}', values: "1x10"}
      - {series: 'cairn_router_view_age_ms{job="restarted", instance="r"}', values: "60000x10"}
      - {series: 'cairn_router_view_applied_index{job="restarted", instance="r"}', values: "0x10"}
      - {series: 'cairn_router_configuration_version{job="restarted", instance="r"}', values: "3x10"}
      - {series: 'cairn_router_findings{job="restarted", instance="r", check="cluster_configuration", severity="error"}', values: "1x10"}
      - {series: 'cairn_router_view_age_ms{job="file", instance="r"}', values: "60000x10"}
      - {series: 'cairn_router_view_applied_index{job="file", instance="r"}', values: "7x10"}
      - {series: 'cairn_router_configuration_version{job="file", instance="r"}', values: "0x10"}
      - {series: 'cairn_router_view_age_ms{job="new", instance="r"}', values: "60000x10"}
      - {series: 'cairn_router_view_applied_index{job="new", instance="r"}', values: "0x10"}
      - {series: 'cairn_router_configuration_version{job="new", instance="r"}', values: "0x10"}
      - {series: 'cairn_router_findings{job="new", instance="r", check="cluster_configuration", severity="error"}', values: "1x10"}
      - {series: 'cairn_router_view_age_ms{job="refuses", instance="r"}', values: "120x10"}
      - {series: 'cairn_router_view_applied_index{job="refuses", instance="r"}', values: "7x10"}
      - {series: 'cairn_router_configuration_version{job="refuses", instance="r"}', values: "3x10"}
      - {series: 'cairn_router_findings{job="refuses", instance="r", check="cluster_configuration", severity="error"}', values: "1x10"}
    promql_expr_test:
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="CairnRouterCutOff", job="running"}', value: 1}
          - {labels: '{alertname="CairnRouterCutOff", job="restarted"}', value: 1}
          - {labels: '{alertname="CairnRouterViewStale", job="file"}', value: 1}
          - {labels: '{alertname="CairnEnginesSick", job="new"}', value: 1}
          - {labels: '{alertname="CairnEnginesSick", job="refuses"}', value: 1}

  - name: gone
    interval: 1m
    input_series:
      - {series: 'up{job="node", instance="h1"}', values: "0x10"}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="CairnNoRouter"}', value: 1}
