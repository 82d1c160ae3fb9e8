# Alerts in the order of the dashboard: is it serving, is it fast, is the cache used, which engine is wrong, is the index healthy.
# `critical`: requests fail, or will soon. `warning`: requests succeed, but slower or with less certainty.
groups:
  - name: cairn-serving
    rules:
      - alert: CairnNoRouter
        expr: absent(cairn_router_in_flight)
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Prometheus can't scrape any Cairn router.
          description: Check whether `cairn router` runs, and whether Prometheus reaches its /metrics.
      - alert: CairnNoRouterReady
        expr: max by (namespace, job) (cairn_router_ready) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: No router can serve requests.
          description: >-
            Usually no engine is healthy. `cairn status` lists the engines, and a router's /readyz says what is missing. In Kubernetes, check
            whether the engines' Pods are ready.
      - alert: CairnTargetDown
        expr: up{job=~".*cairn.*"} == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} ({{ $labels.job }}) can't be scraped."
          description: >-
            Start the process again; its log says why it ended. If it runs, check that Prometheus reaches its metrics port with a valid token
            and certificate. Requests succeed meanwhile: other routers and index nodes take over, and engines don't need their agent.
      - alert: CairnTargetsMissed
        # Pools are sized for nine requests in ten. A few misses are chance, unless they are most of a small class's requests.
        expr: |
          sum by (namespace, pool, class) (rate(cairn_router_target_requests_total{outcome!="in_time"}[10m]))
            / sum by (namespace, pool, class) (rate(cairn_router_target_requests_total[10m])) > 0.1
            and (
              sum by (namespace, pool, class) (increase(cairn_router_target_requests_total{outcome!="in_time"}[10m])) > 10
                or sum by (namespace, pool, class) (increase(cairn_router_target_requests_total{outcome!="in_time"}[10m]))
                  > 3 + sum by (namespace, pool, class) (increase(cairn_router_target_requests_total{outcome="in_time"}[10m]))
            )
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: >-
            {{ $value | humanizePercentage }} of the requests for {{ $labels.pool }}{{ with $labels.class }} in the class {{ . }}{{ end }} miss
            their SLOs.
          description: >-
            `cairn doctor` names sick engines, missing engines, and prompts that are too long for their SLO. The metric's labels `outcome` and
            `tenant` say which SLO is missed, and for whom. `targets_out_of_reach` in /cairn/status names a pool's SLO that no fleet would meet.
      - alert: CairnRequestsFailing
        # A request fails with status 429 or 5xx, or when its response breaks off. With few requests, a single failure is no outage.
        expr: |
          (
            sum by (instance) (
              increase(cairn_router_requests_total{status=~"429|5.*"}[5m])
                or increase(cairn_router_streams_ended_total{reason=~"upstream_cut|failed|empty"}[5m])
            ) > 3
          ) / sum by (instance) (increase(cairn_router_requests_total[5m])) > 0.05
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the requests to {{ $labels.instance }} are rejected, fail or break off."
          description: >-
            cairn_router_refused_total names the reason of errors that the router returned itself. `cairn status` shows which engines are
            healthy.
      - alert: CairnEnginesSick
        # Models without engines are notes next to others, and failing requests have their own alert. So has a router that is cut off.
        expr: |
          max by (namespace, job, pool, check) (
            cairn_router_findings{severity!="note", check!="failed_requests"} unless (
              cairn_router_findings{check="cluster_configuration"}
                and on (namespace, job, instance) (cairn_router_view_age_ms > 10000 and cairn_router_configuration_version > 0)
            )
          ) > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Routers report `{{ $labels.check }}`{{ with $labels.pool }} in the pool {{ . }}{{ end }}."
          description: "`cairn doctor` names the engines, the cause and what to change. Routers avoid sick engines while others can serve."
      - alert: CairnStreamsCut
        expr: |
          sum by (instance) (rate(cairn_router_streams_ended_total{reason=~"upstream_cut|failed|empty"}[5m]))
            / sum by (instance) (rate(cairn_router_streams_ended_total[5m])) > 0.01
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Engines cut {{ $value | humanizePercentage }} of the responses that {{ $labels.instance }} passes on."
          description: >-
            An engine or its connection fails during a response. Read the logs of the engines that `cairn doctor` names. If it
            names none, traces with `cairn.notable=failed` and the access log have the `worker` of each cut response.
      - alert: CairnCertificateExpiring
        # Adapt the limits if your certificates are renewed later than two weeks before their end.
        expr: cairn_certificate_expiration_timestamp_seconds - time() < 14 * 86400
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The certificate in {{ $labels.setting }} of {{ $labels.instance }} ends in {{ $value | humanizeDuration }}."
          description: >-
            Then connections between hosts fail. Write a new certificate and key to the same files on that host; a new authority goes into the
            tls_ca_file of every host first. Processes read the files without a restart, and this alert ends.
      - alert: CairnCertificateExpiring
        expr: cairn_certificate_expiration_timestamp_seconds - time() < 2 * 86400
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "The certificate in {{ $labels.setting }} of {{ $labels.instance }} ends in {{ $value | humanizeDuration }}."
          description: >-
            Then connections between hosts fail. Do now what the warning of the same name says.
      - alert: CairnCredentialsRefused
        expr: cairn_credentials_refused == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} rejects a changed file with tokens, keys or certificates."
          description: >-
            It keeps its previous certificates, but admits only the secrets that the file still lists, and may not start again.
            Its log names the file and the problem, and so does `cairn doctor` for a router. Correct the file.

  - name: cairn-speed
    rules:
      - alert: CairnSlowFirstToken
        # Adapt both limits of 15 seconds to your prompts. A batch class is meant to wait, and CairnTargetsMissed covers a looser SLO.
        expr: |
          histogram_quantile(0.95, sum by (namespace, pool, class, le) (rate(cairn_router_ttft_seconds_bucket[10m]))) > 15
            unless on (namespace, class) cairn_router_batch_class
            unless on (namespace, pool, class) cairn_router_ttft_slo_seconds > 15
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: >-
            One streamed request in twenty{{ with $labels.pool }} for {{ . }}{{ end }}{{ with $labels.class }} in the class {{ . }}{{ end }}
            waits longer than {{ $value | humanizeDuration }} for its first token.
          description: >-
            If the dashboard shows more waiting requests than usual, add engines. If it shows fewer prompt tokens from caches, run
            `cairn doctor`, which says what to change.
      - alert: CairnSlowRouter
        expr: histogram_quantile(0.99, sum by (instance, le) (rate(cairn_router_overhead_seconds_bucket[10m]))) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} needs {{ $value | humanizeDuration }} to choose an engine for one request in a hundred."
          description: The router has too little CPU, or clients send their requests slowly. Add a router.

  - name: cairn-cache
    rules:
      - alert: CairnPredictionsWrong
        expr: cairn_router_prediction_drift_ratio > 0.2
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} predicts the number of cached tokens wrongly, by {{ $value | humanizePercentage }} of the prompt."
          description: >-
            Token ids or block sizes differ between router and engines. `cairn doctor` names the setting to change; `cairn explain --last`
            shows a decision.
      - alert: CairnTokensUnknown
        expr: |
          sum by (instance) (rate(cairn_router_decisions_total{basis="text"}[10m]))
            / sum by (instance) (rate(cairn_router_decisions_total[10m])) > 0.1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} routes {{ $value | humanizePercentage }} of the requests without their token ids."
          description: >-
            Often the router has no tokenizer for the model: set `tokenizer` in its configuration. cairn_router_tokenize_degraded_total
            names the reason, and `cairn doctor` what to change.
      - alert: CairnDirectoryTrouble
        expr: cairn_agent_directory_trouble == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The agent {{ $labels.instance }} reports `{{ $labels.trouble }}` for the KV directory {{ $labels.directory }}."
          description: >-
            Engines compute prompts that they could have loaded, or the directory grows beyond its size. `cairn doctor` says what is wrong, and
            what to change.

  - name: cairn-engines
    rules:
      - alert: CairnManyEnginesDown
        expr: |
          avg by (namespace, job) (cairn_agent_engine_up) < 0.8
            and count by (namespace, job) (cairn_agent_engine_up == 0) > 2
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "Only {{ $value | humanizePercentage }} of the engines respond to their agents."
          description: >-
            The others get all requests and may be overloaded. `cairn status` lists the engines that don't respond: look for a host, network or
            model update that they have in common.
      - alert: CairnEngineDown
        expr: cairn_agent_engine_up == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The engine {{ $labels.engine }} doesn't respond to its agent."
          description: Routers use the other engines. Restart the engine, or remove it from the agent's configuration.
      - alert: CairnEngineSilent
        expr: cairn_agent_silent == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.source }} computes prompts but publishes no KV events."
          description: Start the engine with `--kv-events-config`. Until then its cache is estimated from past requests.
      - alert: CairnCacheStateInexact
        expr: cairn_agent_exact == 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The index doesn't know exactly what {{ $labels.source }} has cached."
          description: >-
            Some of its cached prefixes aren't used. `cairn status` names the reason, and `cairn doctor` what to change. After lost events,
            the agent learns the cache from further requests.
      - alert: CairnEventsRejected
        # A message that arrives both live and in a replay loses nothing.
        # A reason's series begins with its first event, which `increase` can't see. So a new series counts with its whole value.
        expr: |
          sum by (instance, source, reason) (
            (cairn_agent_refused_total{reason!="duplicate"} unless cairn_agent_refused_total offset 10m) and on (instance) up offset 10m == 1
              or increase(cairn_agent_refused_total{reason!="duplicate"}[10m])
          ) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The agent rejects KV events of {{ $labels.source }}: {{ $labels.reason }}."
          description: >-
            The engine's version or configuration doesn't fit its pool. `cairn doctor` says what to change; the agent's log has the details.

  - name: cairn-index
    rules:
      - alert: CairnIndexWithoutQuorum
        # If no index node can be scraped, the routers know whether one has a quorum.
        expr: |
          min by (namespace, job) (cairn_index_quorum_age_ms) > 10000
            or (min by (namespace, job) (cairn_router_view_age_ms and cairn_router_view_applied_index > 0) > 10000
              unless on (namespace) cairn_index_quorum_age_ms)
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: No index node has reached a majority of the members for ten seconds.
          description: >-
            Routers decide from their last view, and caches that change are no longer known. Start the missing index nodes. If they are
            lost for good, see `cairn members force-new-cluster --help`.
      - alert: CairnIndexMemberMissing
        expr: max by (namespace, job) (cairn_index_members) > count by (namespace, job) (cairn_index_members)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: An index node is missing. One more failure can stop the index.
          description: "`cairn status` names it. Start it, or replace it with `cairn members replace`."
      - alert: CairnIndexDiskFull
        expr: cairn_index_disk_full == 1 or cairn_index_disk_alarm == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The index node {{ $labels.instance }} accepts no writes, because its disk or its quota is full."
          description: Free space on the disk of its `data_dir`, or raise `disk_quota_mib`. The node recovers by itself.
      - alert: CairnIndexSnapshotFailing
        expr: cairn_index_snapshot_failing == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The index node {{ $labels.instance }} can't write snapshots, so its log grows."
          description: Its log names the cause, usually the disk or the memory. Free some of it; the node tries again by itself.
      - alert: CairnIndexSlowCommits
        expr: histogram_quantile(0.99, sum by (instance, le) (rate(cairn_index_commit_seconds_bucket[10m]))) > 0.5
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "One log entry in a hundred takes {{ $value | humanizeDuration }} to commit on {{ $labels.instance }}."
          description: >-
            Routers learn late what engines have cached. Move `data_dir` to a faster disk that other programs don't use, and check the network
            between the index nodes.
      - alert: CairnIndexNodeBehind
        expr: cairn_index_read_age_ms > 10000
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "The index node {{ $labels.instance }} has had no news from the leader for {{ $value }} ms."
          description: Routers use other nodes. Check the network between this node and the others, and its CPU and disk.
      - alert: CairnAgentDisconnected
        expr: cairn_agent_index_connected == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The agent {{ $labels.instance }} has no connection to an index node."
          description: After 70 seconds its engines' blocks are removed from the index. Check `index` in its configuration and the network.
      - alert: CairnRouterViewStale
        # A router without an index has applied nothing. One with the cluster's configuration has the next alert.
        expr: cairn_router_view_age_ms > 10000 and cairn_router_view_applied_index > 0 unless cairn_router_configuration_version > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has had no news from the index for {{ $value }} ms."
          description: It routes by its last view. Check whether it reaches an index node that has a quorum.
      - alert: CairnRouterCutOff
        # After a restart without the index, a router has its version from disk, and its view is as old as the process.
        expr: cairn_router_view_age_ms > 10000 and cairn_router_configuration_version > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is cut off from the index, so it misses revoked keys."
          description: >-
            It serves with the last configuration that it got from `cairn apply`, and routes by its last view. `cairn doctor` names its
            version. Let it reach an index node that has a quorum. If you have revoked a key meanwhile, stop this router.
