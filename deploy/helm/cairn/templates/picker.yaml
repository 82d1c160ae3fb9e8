{{- $name := include "cairn.fullname" . }}
{{- $router := dict "root" . "role" "router" }}
{{- $picker := .Values.picker | default dict }}
{{- if $picker.enabled }}
{{- /* Not a port of the routers' Service, which may be a LoadBalancer. */}}
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-picker
  labels: {{ include "cairn.labels" (dict "root" . "role" "picker") | nindent 4 }}
spec:
  selector: {{ include "cairn.selector" $router | nindent 4 }}
  ports:
    - {name: grpc-ext-proc, port: 9002, targetPort: picker, appProtocol: http2}
{{- end }}
{{- if ($picker.pool).create }}
{{- if not (and $picker.enabled $picker.pool.matchLabels) }}
{{- fail "picker.pool.create needs picker.enabled, and the labels of the engines' Pods in picker.pool.matchLabels." }}
{{- end }}
---
apiVersion: inference.networking.k8s.io/v1
kind: InferencePool
metadata:
  name: {{ $name }}
  labels: {{ include "cairn.labels" (dict "root" . "role" "picker") | nindent 4 }}
spec:
  selector: {matchLabels: {{ toJson $picker.pool.matchLabels }}}
  targetPorts:
    {{- range $picker.pool.targetPorts }}
    - {number: {{ . }}}
    {{- end }}
  endpointPickerRef: {name: {{ $name }}-picker, port: {number: 9002}, failureMode: {{ $picker.pool.failureMode }}}
{{- end }}
{{- if include "cairn.readsObjectives" . }}
{{- $pools := dict }}
{{- range include "cairn.engines.pools" . | fromJsonArray }}
{{- $_ := set $pools (dir .) (append (get $pools (dir .) | default list) (base .)) }}
{{- end }}
{{- range $namespace, $names := $pools }}
{{- /* Outside the release's namespace, releases of the same name would have the same role. */}}
{{- $role := ternary (printf "%s-router" $name) (printf "%s-%s-router" $.Release.Namespace $name) (eq $namespace $.Release.Namespace) }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $role }}
  namespace: {{ $namespace }}
  labels: {{ include "cairn.labels" $router | nindent 4 }}
rules:
  - {apiGroups: [llm-d.ai, inference.networking.x-k8s.io], resources: [inferenceobjectives], verbs: [list]}
  {{- /* An objective's poolSelector matches the labels of pools. */}}
  - {apiGroups: [inference.networking.k8s.io], resources: [inferencepools], resourceNames: {{ toJson $names }}, verbs: [get]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $role }}
  namespace: {{ $namespace }}
  labels: {{ include "cairn.labels" $router | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $role }}}
subjects:
  - {kind: ServiceAccount, name: {{ $name }}-router, namespace: {{ $.Release.Namespace }}}
{{- end }}
{{- end }}
