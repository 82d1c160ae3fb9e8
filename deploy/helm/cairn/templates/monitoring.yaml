{{- $name := include "cairn.fullname" . }}
{{- $monitoring := .Values.monitoring }}
{{- if $monitoring.serviceMonitor }}
{{- /* The Service of the routers is for clients, so metrics ports have Services of their own. */}}
{{- $ports := dict "router" 8444 "agent" 7402 }}
{{- if (.Values.tier).enabled }}
{{- $_ := set $ports "tier" 7403 }}
{{- end }}
{{- range $role, $port := $ports }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-{{ $role }}-metrics
  labels: {{ include "cairn.labels" (dict "root" $ "role" $role) | nindent 4 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{ include "cairn.selector" (dict "root" $ "role" $role) | nindent 4 }}
  ports:
    - {name: metrics, port: {{ $port }}, targetPort: metrics}
{{- end }}
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ $name }}
  labels: {{ merge (dict) $monitoring.labels (include "cairn.labels" (dict "root" . "role" "monitoring") | fromYaml) | toYaml | nindent 4 }}
spec:
  selector:
    matchLabels:
      app.kubernetes.io/name: cairn
      app.kubernetes.io/instance: {{ .Release.Name }}
  endpoints:
    - port: metrics
      scheme: https
      authorization:
        credentials: {name: {{ include "cairn.tokenSecret" . }}, key: {{ include "cairn.tokens.sent" (dict "root" . "kind" "metrics") }}}
      tlsConfig:
        serverName: {{ $name }}-router.{{ .Release.Namespace }}.svc
        ca:
          secret: {name: {{ include "cairn.tlsSecret" . }}, key: ca.crt}
{{- end }}
{{- if $monitoring.alertRules }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ $name }}
  labels: {{ merge (dict) $monitoring.labels (include "cairn.labels" (dict "root" . "role" "monitoring") | fromYaml) | toYaml | nindent 4 }}
spec:
  {{- range $path, $_ := .Files.Glob "files/*.yml" }}
  {{- $.Files.Get $path | nindent 2 }}
  {{- else }}
  {{- fail "monitoring.alertRules is true, but this copy of the chart has no alert rules in files/" }}
  {{- end }}
{{- end }}
{{- if $monitoring.dashboard }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-dashboard
  labels: {{ merge (dict) $monitoring.labels (dict "grafana_dashboard" "1") (include "cairn.labels" (dict "root" . "role" "monitoring") | fromYaml) | toYaml | nindent 4 }}
data:
  {{- range $path, $_ := .Files.Glob "files/*.json" }}
  {{ base $path }}: {{ $.Files.Get $path | toJson }}
  {{- else }}
  {{- fail "monitoring.dashboard is true, but this copy of the chart has no dashboard in files/" }}
  {{- end }}
{{- end }}
