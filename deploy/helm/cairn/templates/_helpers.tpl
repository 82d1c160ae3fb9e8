{{/* Prefix of all names: the release's name, with the chart's name unless it contains it. A long name ends in its hash, so that two releases
never have the same prefix. */}}
{{- define "cairn.fullname" -}}
{{- $name := ternary .Release.Name (printf "%s-cairn" .Release.Name) (contains "cairn" .Release.Name) -}}
{{- if gt (len $name) 40 -}}
{{- $name = printf "%s-%s-cairn" (.Release.Name | trunc 25 | trimSuffix "-") (.Release.Name | sha256sum | trunc 8) -}}
{{- end -}}
{{ .Values.fullnameOverride | default $name }}
{{- end }}

{{/* The roles with Pods, separated by spaces. */}}
{{- define "cairn.roles" -}}
index router agent{{ if (.Values.tier).enabled }} tier{{ end }}
{{- end }}

{{/* Not empty if each agent reports what the tier of its node has. An agent for all nodes can't: it reaches only one tier. */}}
{{- define "cairn.followsTier" -}}
{{- if and (.Values.tier).enabled (eq .Values.agent.kind "DaemonSet") }}true{{ end -}}
{{- end }}

{{/* Labels that select the Pods of one role. Arguments: root, role. */}}
{{- define "cairn.selector" -}}
app.kubernetes.io/name: cairn
app.kubernetes.io/instance: {{ .root.Release.Name }}
app.kubernetes.io/component: {{ .role }}
{{- end }}

{{/* Labels of an object. Arguments: root, role. */}}
{{- define "cairn.labels" -}}
{{ include "cairn.selector" . }}
app.kubernetes.io/version: {{ .root.Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .root.Release.Service }}
helm.sh/chart: {{ printf "%s-%s" .root.Chart.Name .root.Chart.Version }}
{{- end }}

{{/* Addresses of the index nodes, separated by spaces. */}}
{{- define "cairn.index.addresses" -}}
{{- $service := printf "%s-index" (include "cairn.fullname" .) -}}
{{- range $i := until (int .Values.index.replicas) -}}
{{- if $i }} {{ end }}{{ $service }}-{{ $i }}.{{ $service }}.{{ $.Release.Namespace }}.svc:7400
{{- end -}}
{{- end }}

{{/* Namespaces in which agents look for engines, as JSON. */}}
{{- define "cairn.engines.namespaces" -}}
{{- if has "*" .Values.engines.namespaces -}}
["*"]
{{- else -}}
{{ .Values.engines.namespaces | default (list .Release.Namespace) | toJson }}
{{- end -}}
{{- end }}

{{/* The InferencePools as NAMESPACE/NAME, as JSON. */}}
{{- define "cairn.engines.pools" -}}
{{- $pools := list -}}
{{- range .Values.engines.inferencePools -}}
{{- $pools = append $pools (ternary . (printf "%s/%s" $.Release.Namespace .) (contains "/" .)) -}}
{{- end -}}
{{- if ((.Values.picker).pool).create -}}
{{- $pools = append $pools (printf "%s/%s" .Release.Namespace (include "cairn.fullname" .)) -}}
{{- end -}}
{{ $pools | uniq | toJson }}
{{- end }}

{{/* Not empty if routers read InferenceObjectives. */}}
{{- define "cairn.readsObjectives" -}}
{{- if and (.Values.picker).enabled (.Values.picker).objectives (include "cairn.engines.pools" . | fromJsonArray) }}true{{ end -}}
{{- end }}

{{/* Name of the index nodes' PriorityClass. It belongs to no namespace, and releases in several can have the same name. */}}
{{- define "cairn.priorityClass" -}}
{{ include "cairn.fullname" . }}-index.{{ .Release.Namespace }}
{{- end }}

{{/* Names of the Secrets with the tokens and with the certificate. */}}
{{- define "cairn.tokenSecret" -}}
{{ .Values.credentials.existingSecret | default (printf "%s-credentials" (include "cairn.fullname" .)) }}
{{- end }}
{{- define "cairn.tlsSecret" -}}
{{- if .Values.credentials.certManager.enabled -}}
{{ include "cairn.fullname" . }}-tls
{{- else -}}
{{ include "cairn.tokenSecret" . }}
{{- end -}}
{{- end }}

{{/* Names for which the certificate must be valid, as JSON. */}}
{{- define "cairn.dnsNames" -}}
{{- $name := include "cairn.fullname" . -}}
{{- $domain := printf "%s.svc" .Release.Namespace -}}
{{- $names := list "localhost" -}}
{{- range $role := list "index" "router" "agent" -}}
{{- $names = append $names (printf "%s-%s.%s" $name $role $domain) -}}
{{- $names = append $names (printf "%s-%s.%s.cluster.local" $name $role $domain) -}}
{{- end -}}
{{- $names = append $names (printf "*.%s-index.%s" $name $domain) -}}
{{- $names = append $names (printf "%s-router" $name) -}}
{{- $names = append $names (printf "%s-router.%s" $name .Release.Namespace) -}}
{{ $names | toJson }}
{{- end }}

{{/*
Resource requests of a role, from docs/scale.md: 9 bytes per block location in index nodes and routers, which index nodes need twice
while they write a snapshot, and 39 bytes per block in agents. A request for CPU is the share that a Pod gets on a busy node. Index nodes
ask for more than they use, and have no limit: one that waits for the CPU causes elections. Arguments: root, role.
*/}}
{{- define "cairn.resources" -}}
{{- $given := (index .root.Values .role).resources -}}
{{- if $given -}}
{{ toYaml $given }}
{{- else -}}
{{- if eq .role "tier" -}}
{{- /* The process needs some memory beside that of the values, and 4 KiB for each connection. */ -}}
{{- $memory := add (int64 .root.Values.tier.memoryMiB) 256 -}}
requests: {cpu: 200m, memory: {{ $memory }}Mi}
limits: {memory: {{ $memory }}Mi}
{{- else -}}
{{- $workers := int64 .root.Values.fleet.workers -}}
{{- $blocks := int64 .root.Values.fleet.blocksPerWorker -}}
{{- $locationsMi := div (mul $workers $blocks 9) 1048576 -}}
requests:
{{- if eq .role "index" }}
  cpu: {{ add 500 (div $workers 2) }}m
  {{- /* The feed's history grows with the index, by 48 MiB at most. */}}
  memory: {{ add 192 (mul 3 $locationsMi) (min 48 $locationsMi) }}Mi
{{- else if eq .role "router" }}
  cpu: 500m
  {{- /* The formula of docs/scale.md, for 64 cores, the default prompt cache and 128 MiB for bodies. 20 waiting requests take 1 MiB. */}}
  {{- $tokenizersMi := mul .root.Values.fleet.tokenizers 392 }}
  memory: {{ add 32 64 $tokenizersMi 256 128 $locationsMi (min 500 $workers) }}Mi
{{- else }}
  {{- $engines := ternary 8 $workers (eq .root.Values.agent.kind "DaemonSet") }}
  cpu: {{ add 50 (mul 5 $engines) }}m
  {{- /* A file takes 1 KiB, and so does the kernel's watch of its directory. */}}
  {{- $filesMi := div (mul 2 (int64 (.root.Values.directory).sizeGiB)) (int64 ((.root.Values.directory).fileMiB | default 32)) }}
  memory: {{ add 64 $engines (div (mul $engines $blocks 39) 1048576) $filesMi }}Mi
{{- end }}
{{- end -}}
{{- end -}}
{{- end }}

{{/*
Labels and annotations of a Pod. An annotation has the role's configuration file, so that each revision of a workload has its own: in a
ConfigMap, a mistake would also reach the Pods that are to stay until the new ones work. Arguments: root, role.
*/}}
{{- define "cairn.podMetadata" -}}
{{- $own := index .root.Values .role -}}
{{- $labels := include "cairn.selector" . | fromYaml -}}
{{- $annotations := dict -}}
{{- range $values := list .root.Values $own -}}
{{- range $name, $value := $values.podLabels -}}
{{- if hasKey (include "cairn.selector" $ | fromYaml) $name -}}
{{- fail (printf "podLabels: the chart selects its Pods by the label %s. Use another name." $name) -}}
{{- end -}}
{{- $_ := set $labels $name $value -}}
{{- end -}}
{{- range $name, $value := $values.podAnnotations -}}
{{- $_ := set $annotations $name $value -}}
{{- end -}}
{{- end -}}
{{- if hasKey $annotations "cairn/config" -}}
{{- fail (printf "podAnnotations: cairn/config has the configuration file. Use the value %s.config." .role) -}}
{{- end -}}
{{- /* Tells the next upgrade how far the Pods are. Its change also lets index nodes start with the present cluster token. */ -}}
{{- $_ := set $annotations "cairn/tokens" (include "cairn.tokens" .root) -}}
labels: {{ toYaml $labels | nindent 2 }}
annotations:
  {{- toYaml $annotations | nindent 2 }}
  cairn/config: | {{ include "cairn.config" . | nindent 4 }}
{{- end }}

{{/* Fields of a Pod's spec, apart from containers and volumes. Those in the role's value `pod` replace the chart's. Arguments: root, role. */}}
{{- define "cairn.pod" -}}
{{- $given := (index .root.Values .role).pod | default dict -}}
{{- $fields := include "cairn.pod.defaults" . | fromYaml -}}
{{- range $name, $value := $given -}}
{{- $_ := set $fields $name $value -}}
{{- end -}}
{{ toYaml $fields }}
{{- end }}

{{- define "cairn.pod.defaults" -}}
{{- with .root.Values.image.pullSecrets }}
imagePullSecrets: {{ toJson . }}
{{- end }}
serviceAccountName: {{ include "cairn.fullname" .root }}-{{ .role }}
automountServiceAccountToken: {{ or (eq .role "agent") (and (eq .role "router") (not (empty (include "cairn.readsObjectives" .root)))) }}
enableServiceLinks: false
securityContext:
  runAsNonRoot: true
  runAsUser: 65532
  runAsGroup: 65532
  fsGroup: 65532
  {{- if and (eq .role "agent") (.root.Values.directory).claim }}
  # The kubelet would otherwise visit each file of the directory before each start.
  fsGroupChangePolicy: OnRootMismatch
  {{- end }}
  seccompProfile: {type: RuntimeDefault}
{{- /* Both roles prefer different hosts and zones, by one rule of each kind. The scheduler ignores all spread constraints on a node that
lacks the key of one, so two of them would end the spread over hosts in a cluster without zones. */}}
{{- if eq .role "index" }}
{{- if (.root.Values.index.priorityClass).create }}
priorityClassName: {{ include "cairn.priorityClass" .root }}
{{- end }}
{{ include "cairn.spread" (dict "root" .root "role" .role "evenly" "topology.kubernetes.io/zone" "apart" "kubernetes.io/hostname") }}
{{- else if eq .role "router" }}
{{ include "cairn.spread" (dict "root" .root "role" .role "evenly" "kubernetes.io/hostname" "apart" "topology.kubernetes.io/zone") }}
terminationGracePeriodSeconds: {{ add .root.Values.router.drainSeconds 15 }}
{{- end }}
{{- end }}

{{/* Preferences that never keep a Pod from being scheduled. Arguments: root, role, and the labels of nodes `evenly` and `apart`. */}}
{{- define "cairn.spread" -}}
topologySpreadConstraints:
  - maxSkew: 1
    topologyKey: {{ .evenly }}
    whenUnsatisfiable: ScheduleAnyway
    labelSelector:
      matchLabels: {{ include "cairn.selector" . | nindent 8 }}
affinity:
  podAntiAffinity:
    preferredDuringSchedulingIgnoredDuringExecution:
      - weight: 100
        podAffinityTerm:
          topologyKey: {{ .apart }}
          labelSelector:
            matchLabels: {{ include "cairn.selector" . | nindent 14 }}
{{- end }}

{{/* Not empty if the agents keep a directory of KV files. Values of earlier releases lack the section. */}}
{{- define "cairn.hasDirectory" -}}
{{- if (.Values.directory).sizeGiB -}}
{{- if and (ne .Values.agent.kind "DaemonSet") (not .Values.directory.claim) -}}
{{- fail "directory.sizeGiB: the directory of each node needs an agent on that node. Set agent.kind=DaemonSet, or directory.claim." -}}
{{- end -}}
true
{{- end -}}
{{- end }}

{{/* Fields that the containers of all roles have. Arguments: root, role. */}}
{{- define "cairn.container" -}}
{{- $sweeps := and (eq .role "agent") (include "cairn.hasDirectory" .root) -}}
name: {{ .role }}
image: {{ .root.Values.image.repository }}:{{ .root.Values.image.tag | default .root.Chart.AppVersion }}{{ with .root.Values.image.digest }}@{{ . }}{{ end }}
imagePullPolicy: {{ .root.Values.image.pullPolicy }}
args: [{{ .role }}, --config, /etc/cairn/{{ .role }}.toml]
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  {{- if and $sweeps (not .root.Values.directory.claim) }}
  # The engines' files belong to other users.
  runAsNonRoot: false
  runAsUser: 0
  capabilities: {drop: [ALL], add: [DAC_OVERRIDE{{ if .root.Values.directory.user }}, CHOWN{{ end }}]}
  {{- else }}
  {{- if and $sweeps .root.Values.directory.user }}
  # Only the engines' own user can delete their files.
  runAsUser: {{ int64 .root.Values.directory.user }}
  {{- end }}
  capabilities: {drop: [ALL]}
  {{- end }}
resources: {{ include "cairn.resources" . | nindent 2 }}
{{- with include "cairn.env" . }}
env: {{ . | nindent 2 }}
{{- end }}
volumeMounts:
  - {name: config, mountPath: /etc/cairn}
  - {name: credentials, mountPath: /etc/cairn-credentials}
  - {name: data, mountPath: /var/lib/cairn}
  {{- if eq .role "router" }}
  - {name: cairn-fleet, mountPath: /etc/cairn-fleet}
  {{- end }}
  {{- if $sweeps }}
  - {name: directory, mountPath: /kv}
  {{- end }}
  {{- with (index .root.Values .role).volumeMounts }}
  {{- toYaml . | nindent 2 }}
  {{- end }}
{{- end }}

{{/* Volumes that all Pods have, except `data`. Arguments: root, role. */}}
{{- define "cairn.volumes" -}}
- name: config
  downwardAPI:
    items: [{path: {{ .role }}.toml, fieldRef: {fieldPath: "metadata.annotations['cairn/config']"}}]
- name: credentials
  projected:
    defaultMode: 0440
    sources:
      - secret:
          name: {{ include "cairn.tokenSecret" .root }}
          items:
            {{- range include "cairn.tokens.keys" . | fromJson }}
            - {key: {{ . }}, path: {{ . }}}
            {{- end }}
      {{- if eq .role "router" }}
      - secret:
          name: {{ include "cairn.tokenSecret" .root }}
          items: [{key: tenant-secret, path: tenant-secret}]
          optional: true
      {{- end }}
      - secret:
          name: {{ include "cairn.tlsSecret" .root }}
          items:
            - {key: tls.crt, path: tls.crt}
            - {key: tls.key, path: tls.key}
            - {key: ca.crt, path: ca.crt}
      {{- if or (eq .role "tier") (and (eq .role "agent") (include "cairn.followsTier" .root)) }}
      - secret:
          name: {{ .root.Values.tier.passwordSecret | default (printf "%s-tier" (include "cairn.fullname" .root)) }}
          items: [{key: password, path: tier-password}]
      {{- end }}
      {{- if and .root.Values.engines.apiKeySecret (has .role (list "router" "agent")) }}
      - secret:
          name: {{ .root.Values.engines.apiKeySecret }}
          items: [{key: api-key, path: engine-api-key}]
      {{- end }}
{{- with (index .root.Values .role).volumes }}
{{ toYaml . }}
{{- end }}
{{- end }}

{{/* Environment of a container: the chart's, then that for all roles, then the role's. The last one with a name counts. Arguments: root, role. */}}
{{- define "cairn.env" -}}
{{- $all := list -}}
{{- if has .role (list "index" "router") -}}
{{- $all = include "cairn.cli" . | fromYamlArray -}}
{{- end -}}
{{- if eq .role "router" -}}
{{- $all = prepend $all (dict "name" "CAIRN_ROUTER" "value" "https://localhost:8443") -}}
{{- else if and (eq .role "agent") (eq .root.Values.agent.kind "DaemonSet") -}}
{{- $all = list (dict "name" "CAIRN_NODE_NAME" "valueFrom" (dict "fieldRef" (dict "fieldPath" "spec.nodeName"))) -}}
{{- end -}}
{{- $all = concat $all (.root.Values.env | default list) ((index .root.Values .role).env | default list) -}}
{{- $kept := list -}}
{{- $seen := dict -}}
{{- range reverse $all -}}
{{- if not (hasKey $seen .name) -}}
{{- $kept = prepend $kept . -}}
{{- $_ := set $seen .name true -}}
{{- end -}}
{{- end -}}
{{- with $kept }}{{ toYaml . }}{{ end -}}
{{- end }}

{{/* Environment with which `kubectl exec ... -- cairn status` and `cairn explain` need no options. Arguments: root, role. */}}
{{- define "cairn.cli" -}}
{{- $keys := include "cairn.tokens.keys" . | fromJson -}}
{{- $isSeparate := eq (include "cairn.tokens" .root) "separate" -}}
- {name: CAIRN_INDEX, value: {{ include "cairn.index.addresses" .root | replace " " "," | quote }}}
{{- with $keys.cluster }}
- {name: CAIRN_CLUSTER_TOKEN_FILE, value: /etc/cairn-credentials/{{ . }}}
{{- end }}
- {name: CAIRN_OPERATOR_TOKEN_FILE, value: /etc/cairn-credentials/{{ ternary $keys.operator $keys.cluster $isSeparate }}}
{{- if $isSeparate }}
- {name: CAIRN_METRICS_TOKEN_FILE, value: /etc/cairn-credentials/{{ $keys.metrics }}}
{{- end }}
- {name: CAIRN_TLS_CA_FILE, value: /etc/cairn-credentials/ca.crt}
- {name: CAIRN_TLS_CERT_FILE, value: /etc/cairn-credentials/tls.crt}
- {name: CAIRN_TLS_KEY_FILE, value: /etc/cairn-credentials/tls.key}
{{- end }}
