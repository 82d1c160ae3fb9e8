{{/*
Configuration files of the roles. The chart's settings come first and are in no [section], so that the user's can follow: plain settings, then
sections. Lists of sections, which the user's can extend, come last.
*/}}

{{/* The configuration file of a role. Arguments: root, role. */}}
{{- define "cairn.config" -}}
{{- $own := include (printf "cairn.%s.settings" .role) .root -}}
{{- $given := (index .root.Values .role).config | default "" -}}
{{- range $section := list "agent" "kubernetes" "metrics" "picker" "security" -}}
{{- if and (regexMatch (printf `(?m)^%s\.` $section) $own) (regexMatch (printf `(?m)^\s*\[\s*%s\s*\]` $section) $given) -}}
{{- fail (printf "%s.config: the chart has settings of the section [%s], and TOML allows it only once. Write yours above all sections, as %s.NAME = VALUE." $.role $section $section) -}}
{{- end -}}
{{- end -}}
{{- $plain := regexSplit `(?m)^\s*\[` $given 2 | first -}}
{{- range $setting := regexFindAll `(?m)^[\w.]+` $own -1 -}}
{{- if regexMatch (printf `(?m)^\s*%s\s*=` (regexQuoteMeta $setting)) $plain -}}
{{- fail (printf "%s.config: the chart sets %s, and TOML allows it only once. Remove yours." $.role $setting) -}}
{{- end -}}
{{- end -}}
{{ $own }}
{{ $given }}
{{ include (printf "cairn.%s.sections" .role) .root }}
{{- end }}

{{/* Not empty if a role's value `config` has a setting, which TOML allows only once. Arguments: root, role, setting. */}}
{{- define "cairn.config.has" -}}
{{- if regexMatch (printf `(?m)^\s*(security\s*\.\s*)?%s\s*=` .setting) ((index .root.Values .role).config | default "") }}true{{ end -}}
{{- end }}

{{/* Arguments: root, role. */}}
{{- define "cairn.security" -}}
{{- range $kind, $key := include "cairn.tokens.keys" . | fromJson }}
{{- $setting := printf "%s_token_file" $kind }}
{{- if not (include "cairn.config.has" (dict "root" $.root "role" $.role "setting" $setting)) }}
security.{{ $setting }} = "/etc/cairn-credentials/{{ $key }}"
{{- end }}
{{- end }}
security.tls_cert_file = "/etc/cairn-credentials/tls.crt"
security.tls_key_file = "/etc/cairn-credentials/tls.key"
security.tls_ca_file = "/etc/cairn-credentials/ca.crt"
{{- end }}

{{/* All addresses of the Pod. */}}
{{- define "cairn.any" -}}
{{ ternary "[::]" "0.0.0.0" (.Values.ipv6 | default false) }}
{{- end }}

{{- define "cairn.index.urls" -}}
{{- $urls := list -}}
{{- range splitList " " (include "cairn.index.addresses" .) -}}
{{- $urls = append $urls (printf "https://%s" .) -}}
{{- end -}}
{{ $urls | toJson }}
{{- end }}

{{- define "cairn.engineKey" -}}
{{- if .Values.engines.apiKeySecret }}
engine_api_key_file = "/etc/cairn-credentials/engine-api-key"
{{- end }}
{{- end }}

{{- define "cairn.index.settings" -}}
cluster = {{ include "cairn.fullname" . | quote }}
node_id_from_hostname = true
listen = "{{ include "cairn.any" . }}:7400"
metrics_listen = "{{ include "cairn.any" . }}:7401"
data_dir = "/var/lib/cairn/index"
{{- include "cairn.security" (dict "root" . "role" "index") }}
{{- end }}
{{- define "cairn.index.sections" -}}
{{- range $i, $address := splitList " " (include "cairn.index.addresses" .) }}
[[initial_members]]
id = {{ add $i 1 }}
address = {{ $address | quote }}
{{- end }}
{{- end }}

{{- define "cairn.router.settings" -}}
cluster = {{ include "cairn.fullname" . | quote }}
listen = "{{ include "cairn.any" . }}:8443"
metrics_listen = "{{ include "cairn.any" . }}:8444"
data_dir = "/var/lib/cairn/router"
index = {{ include "cairn.index.urls" . }}
drain_grace_ms = {{ mul .Values.router.drainSeconds 1000 }}
{{- $config := .Values.router.config | default "" }}
{{- $fleet := .Values.router.fleet | default "" }}
{{- if not (regexMatch `(?m)^\s*(fleet_file\s*=|follow\s*=\s*["']cluster)` $config) }}
fleet_file = "/etc/cairn-fleet/fleet.toml"
{{- if not (include "cairn.config.has" (dict "root" . "role" "router" "setting" "tenant_secret_file")) }}
tenant_secret_file = "/etc/cairn-credentials/tenant-secret"
{{- end }}
{{- else if $fleet }}
{{- fail "router.fleet would have no effect, because router.config has fleet_file or follow = \"cluster\". Remove one of them." }}
{{- end }}
{{- /* Routers decide exactly, and serve nobody without a credential. This says so before anything is installed. */}}
{{- $tenant := `(?m)^[^#\n]*(\[\[\s*["']?tenant["']?\s*\]\]|\btenant\s*=)` }}
{{- $credential := `(?m)^[^#\n]*(\[\[\s*tenant\s*\]\]|\b(tenant|tenants_file|fleet_file|api_key_file|engine_api_key_file|tls_client_ca_file|caller_networks)\s*=|\b(pass_through_checks_keys|open)\s*=\s*true)` }}
{{- if .Values.router.open }}
open = true
{{- else if not (or .Values.engines.apiKeySecret (regexMatch $credential $config) (regexMatch $tenant $fleet)) }}
{{- fail "The routers have no credential for clients. Set engines.apiKeySecret, add a tenant to router.fleet (one without keys admits nobody), add client certificates to router.config, or set router.open=true to serve everybody." }}
{{- end }}
{{- include "cairn.engineKey" . }}
{{- if (.Values.picker).enabled }}
picker.listen = "{{ include "cairn.any" . }}:9002"
picker.health_listen = "{{ include "cairn.any" . }}:9003"
picker.allow_remote = true
picker.tls = {{ .Values.picker.tls | default "self-signed" | quote }}
{{- if include "cairn.readsObjectives" . }}
picker.inference_pools = {{ include "cairn.engines.pools" . }}
{{- end }}
{{- end }}
{{- include "cairn.security" (dict "root" . "role" "router") }}
{{- end }}
{{- define "cairn.router.sections" }}{{ end }}

{{- define "cairn.agent.settings" -}}
data_dir = "/var/lib/cairn/agent"
index = {{ include "cairn.index.urls" . }}
{{- include "cairn.engineKey" . }}
{{- if eq .Values.agent.kind "Deployment" }}
agent.id = {{ printf "%s-agent" (include "cairn.fullname" .) | quote }}
{{- end }}
{{- if include "cairn.engines.pools" . | fromJsonArray }}
kubernetes.inference_pools = {{ include "cairn.engines.pools" . }}
{{- else }}
kubernetes.selectors = {{ .Values.engines.selectors | toJson }}
kubernetes.namespaces = {{ include "cairn.engines.namespaces" . }}
kubernetes.port = {{ .Values.engines.port | toString | quote }}
{{- end }}
{{- if .Values.engines.deletionCost }}
kubernetes.deletion_cost = true
{{- end }}
{{- if .Values.engines.peerFetch }}
kubernetes.peer_port = 5710
{{- end }}
{{- with .Values.engines.transferDomainNodeLabel }}
kubernetes.transfer_domain_node_label = {{ quote . }}
{{- end }}
metrics.listen = "{{ include "cairn.any" . }}:7402"
{{- include "cairn.security" (dict "root" . "role" "agent") }}
{{- end }}
{{- define "cairn.agent.sections" -}}
{{- if include "cairn.hasDirectory" . }}
[[directory]]
path = "/kv"
size_gib = {{ int64 .Values.directory.sizeGiB }}
{{- if .Values.directory.claim }}
reach = "pool"
{{- else if .Values.directory.user }}
user = {{ int64 .Values.directory.user }}
{{- end }}
{{- end }}
{{- if include "cairn.followsTier" . }}
# The Service leads to the tier of this node.
[[store]]
url = "redis://{{ include "cairn.fullname" . }}-tier.{{ .Release.Namespace }}.svc:6380"
password_file = "/etc/cairn-credentials/tier-password"
reach = "host"
chunks = {{ .Values.tier.chunks | default "chunk=256; hash=builtin" | quote }}
{{- end }}
{{- end }}

{{- define "cairn.tier.settings" -}}
listen = "{{ include "cairn.any" . }}:6380"
# LMCache's native client has no TLS.
tls = false
memory_mib = {{ int64 .Values.tier.memoryMiB }}
siblings = [{{ printf "%s-tier-siblings.%s.svc:6380" (include "cairn.fullname" .) .Release.Namespace | quote }}]
metrics.listen = "{{ include "cairn.any" . }}:7403"
{{- include "cairn.security" (dict "root" . "role" "tier") }}
{{- end }}
{{- define "cairn.tier.sections" }}
[[user]]
name = "default"
password_file = "/etc/cairn-credentials/tier-password"
{{- end }}
