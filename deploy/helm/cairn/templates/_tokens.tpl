{{/*
Which tokens the Pods have. A release goes through these stages in this order, and the Pods of one stage accept those of the next.

  shared    All Pods have the key `token`, as up to 0.11.0.
  both      Index nodes also accept each role's token, and the new cluster token. All Pods still send `token`.
  separate  Each Pod has only the tokens of its role. Index nodes accept `token` until it is removed from `cluster-token`.

No new token is ever added to the key `token`, because every node can read that key.
*/}}

{{/* The stage of this revision. */}}
{{- define "cairn.tokens" -}}
{{- $wanted := .Values.credentials.tokens | default "auto" -}}
{{- if .Values.credentials.existingSecret -}}
{{ ternary "shared" $wanted (eq $wanted "auto") }}
{{- else -}}
{{ ternary "both" "separate" (eq (include "cairn.sharedToken" .) "sent") }}
{{- end -}}
{{- end }}

{{/*
The state of the shared token in the chart's own Secret, whose annotation records it: sent, accepted or none. An upgrade takes at most one
step, and only if all Pods have taken the previous one. The step that replaces Pods needs the user's word.
The result is kept for the other templates, because Pods may change between two lookups.
*/}}
{{- define "cairn.sharedToken" -}}
{{- if not (hasKey .Values.credentials "sharedToken") -}}
{{- $secret := lookup "v1" "Secret" .Release.Namespace (include "cairn.tokenSecret" .) -}}
{{- $state := dig "metadata" "annotations" "cairn/shared-token" "" $secret -}}
{{- if not $state -}}
{{- $state = ternary "none" "sent" (empty (dig "data" "token" "" $secret)) -}}
{{- else if and (eq $state "sent") (eq (toString .Values.credentials.tokens) "separate") -}}
{{- if include "cairn.tokens.reached" (dict "root" . "stage" "both") }}{{ $state = "accepted" }}{{ end -}}
{{- else if eq $state "accepted" -}}
{{- if include "cairn.tokens.reached" (dict "root" . "stage" "separate") }}{{ $state = "none" }}{{ end -}}
{{- end -}}
{{- $_ := set .Values.credentials "sharedToken" $state -}}
{{- end -}}
{{ .Values.credentials.sharedToken }}
{{- end }}

{{/* Not empty if all Pods of the release are at a stage, apart from those that are ending. Arguments: root, stage. */}}
{{- define "cairn.tokens.reached" -}}
{{- $isReached := true -}}
{{- range (lookup "v1" "Pod" .root.Release.Namespace "").items -}}
{{- $labels := .metadata.labels | default dict -}}
{{- $isOurs := and (eq (get $labels "app.kubernetes.io/name") "cairn") (eq (get $labels "app.kubernetes.io/instance") $.root.Release.Name) -}}
{{- $hasRole := has (get $labels "app.kubernetes.io/component") (list "index" "router" "agent" "tier") -}}
{{- $isEnding := or .metadata.deletionTimestamp (has (dig "status" "phase" "" .) (list "Succeeded" "Failed")) -}}
{{- if and $isOurs $hasRole (not $isEnding) (ne (dig "metadata" "annotations" "cairn/tokens" "" .) $.stage) -}}
{{- $isReached = false -}}
{{- end -}}
{{- end -}}
{{- if $isReached }}true{{ end -}}
{{- end }}

{{/* The token files of a role, as JSON: for each kind of token, the key of the Secret. Arguments: root, role. */}}
{{- define "cairn.tokens.keys" -}}
{{- $stage := include "cairn.tokens" .root -}}
{{- $keys := dict -}}
{{- if eq $stage "shared" -}}
{{- $keys = dict "cluster" "token" -}}
{{- else if and (eq $stage "both") (ne .role "index") -}}
{{- $keys = dict "cluster" "token" "metrics" "metrics-token" -}}
{{- else -}}
{{- $kinds := dict "index" "cluster agent router operator metrics" "router" "router operator metrics" "agent" "agent metrics" "tier" "metrics" -}}
{{- range get $kinds .role | splitList " " -}}
{{- $_ := set $keys . (printf "%s-token" .) -}}
{{- end -}}
{{- end -}}
{{ $keys | toJson }}
{{- end }}

{{/* The key of the Secret that operators or Prometheus send. Arguments: root, kind. */}}
{{- define "cairn.tokens.sent" -}}
{{ ternary (printf "%s-token" .kind) "token" (eq (include "cairn.tokens" .root) "separate") }}
{{- end }}

{{/* The tokens in the chart's own Secret. Arguments: root, and the `known` data of the Secret. */}}
{{- define "cairn.tokens.data" -}}
{{- $state := include "cairn.sharedToken" .root -}}
{{- $new := index .known "new-cluster-token" -}}
{{- if ne $state "none" -}}
{{- $shared := include "cairn.generatedSecret" .known.token -}}
{{- $new = include "cairn.generatedSecret" $new -}}
{{- /* The first line is sent. */ -}}
{{- $lines := list ($shared | b64dec | trim) ($new | b64dec) -}}
token: {{ $shared }}
new-cluster-token: {{ $new }}
cluster-token: {{ ternary $lines (reverse $lines) (eq $state "sent") | join "\n" | b64enc }}
{{- else -}}
cluster-token: {{ include "cairn.generatedSecret" ($new | default (index .known "cluster-token")) }}
{{- end }}
{{- range list "agent-token" "router-token" "operator-token" "metrics-token" }}
{{ . }}: {{ include "cairn.generatedSecret" (index $.known .) }}
{{- end }}
{{- end }}
