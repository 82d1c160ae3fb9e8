{{- /* Agents list and watch Pods, may set their deletion costs, and read their InferencePools and nodes. picker.yaml has the only right of routers. */}}
{{- $name := include "cairn.fullname" . }}
{{- range $role := splitList " " (include "cairn.roles" .) }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}-{{ $role }}
  labels: {{ include "cairn.labels" (dict "root" $ "role" $role) | nindent 4 }}
automountServiceAccountToken: false
{{- end }}
{{- $pools := dict }}
{{- range include "cairn.engines.pools" . | fromJsonArray }}
{{- $_ := set $pools (dir .) (append (get $pools (dir .) | default list) (base .)) }}
{{- end }}
{{- $everywhere := and (not $pools) (has "*" .Values.engines.namespaces) }}
{{- $namespaces := keys $pools | sortAlpha | default .Values.engines.namespaces | default (list .Release.Namespace) }}
{{- range $namespace := ternary (list "") $namespaces $everywhere }}
{{- /* Outside the release's namespace, releases of the same name would have the same role. */}}
{{- $role := ternary (printf "%s-agent" $name) (printf "%s-%s-agent" $.Release.Namespace $name) (eq $namespace $.Release.Namespace) }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: {{ ternary "ClusterRole" "Role" $everywhere }}
metadata:
  name: {{ $role }}
  {{- if not $everywhere }}
  namespace: {{ $namespace }}
  {{- end }}
  labels: {{ include "cairn.labels" (dict "root" $ "role" "agent") | nindent 4 }}
rules:
  - {apiGroups: [""], resources: [pods], verbs: [list, watch{{ if $.Values.engines.deletionCost }}, patch{{ end }}]}
  {{- with get $pools $namespace }}
  - {apiGroups: [inference.networking.k8s.io], resources: [inferencepools], resourceNames: {{ toJson . }}, verbs: [get]}
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: {{ ternary "ClusterRoleBinding" "RoleBinding" $everywhere }}
metadata:
  name: {{ $role }}
  {{- if not $everywhere }}
  namespace: {{ $namespace }}
  {{- end }}
  labels: {{ include "cairn.labels" (dict "root" $ "role" "agent") | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: {{ ternary "ClusterRole" "Role" $everywhere }}
  name: {{ $role }}
subjects:
  - {kind: ServiceAccount, name: {{ $name }}-agent, namespace: {{ $.Release.Namespace }}}
{{- end }}
{{- if .Values.engines.transferDomainNodeLabel }}
{{- $role := printf "%s-%s-agent-nodes" .Release.Namespace $name }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ $role }}
  labels: {{ include "cairn.labels" (dict "root" $ "role" "agent") | nindent 4 }}
rules:
  - {apiGroups: [""], resources: [nodes], verbs: [get]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ $role }}
  labels: {{ include "cairn.labels" (dict "root" $ "role" "agent") | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: {{ $role }}}
subjects:
  - {kind: ServiceAccount, name: {{ $name }}-agent, namespace: {{ .Release.Namespace }}}
{{- end }}
