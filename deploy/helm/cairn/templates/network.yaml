{{- if .Values.networkPolicy.enabled }}
{{- $name := include "cairn.fullname" . }}
{{- /* Metrics ports are open to all Pods: they require a token. Probes of the node are always allowed. */}}
{{- $clients := .Values.networkPolicy.clients }}
{{- $open := dict "index" (list 7401) "router" (ternary (list 8443 8444) (list 8444) (empty $clients)) "agent" (list 7402) }}
{{- if (.Values.picker).enabled }}
{{- if not .Values.networkPolicy.gateways }}
{{- fail "picker.enabled needs networkPolicy.gateways, because gateways send no token. Name the gateway's Pods, as in [{podSelector: {matchLabels: {gateway.networking.k8s.io/gateway-name: NAME}}}]." }}
{{- end }}
{{- /* Load balancers check the health from addresses of their own. That port serves nothing else. */}}
{{- $_ := set $open "router" (append $open.router 9003) }}
{{- end }}
{{- if (.Values.tier).enabled }}
{{- /* Engines may be in other namespaces. The port requires a password. */}}
{{- $_ := set $open "tier" (list 6380 7403) }}
{{- end }}
{{- range $role, $ports := $open }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $name }}-{{ $role }}
  labels: {{ include "cairn.labels" (dict "root" $ "role" $role) | nindent 4 }}
spec:
  podSelector:
    matchLabels: {{ include "cairn.selector" (dict "root" $ "role" $role) | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - ports:
        {{- range $ports }}
        - {port: {{ . }}}
        {{- end }}
    {{- if eq $role "index" }}
    - from:
        - podSelector:
            matchLabels:
              app.kubernetes.io/name: cairn
              app.kubernetes.io/instance: {{ $.Release.Name }}
      ports:
        - {port: 7400}
    {{- else if and (eq $role "router") $clients }}
    - from: {{ toJson $clients }}
      ports:
        - {port: 8443}
    {{- end }}
    {{- if and (eq $role "router") ($.Values.picker).enabled }}
    - from: {{ toJson $.Values.networkPolicy.gateways }}
      ports:
        - {port: 9002}
    {{- end }}
{{- end }}
{{- end }}
