{{- if (.Values.tier).enabled }}
{{- $root := dict "root" . "role" "tier" }}
{{- $name := printf "%s-tier" (include "cairn.fullname" .) }}
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: {{ $name }}
  labels: {{ include "cairn.labels" $root | nindent 4 }}
spec:
  updateStrategy:
    rollingUpdate: {maxUnavailable: 1}
  selector:
    matchLabels: {{ include "cairn.selector" $root | nindent 6 }}
  template:
    metadata: {{- include "cairn.podMetadata" $root | nindent 6 }}
    spec:
      {{- include "cairn.pod" $root | nindent 6 }}
      containers:
        - {{- include "cairn.container" $root | nindent 10 }}
          ports:
            - {name: redis, containerPort: 6380}
            - {name: metrics, containerPort: 7403}
          livenessProbe:
            httpGet: {path: /livez, port: metrics, scheme: HTTPS}
            periodSeconds: 10
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: metrics, scheme: HTTPS}
            periodSeconds: 5
      volumes:
        - {name: data, emptyDir: {}}
        {{- include "cairn.volumes" $root | nindent 8 }}
---
# Engines reach the tier of their own node.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels: {{ include "cairn.labels" $root | nindent 4 }}
spec:
  internalTrafficPolicy: Local
  selector: {{ include "cairn.selector" $root | nindent 4 }}
  ports:
    - {name: redis, port: 6380, targetPort: redis}
---
# Tiers find each other by the addresses of this name.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-siblings
  labels: {{ include "cairn.labels" $root | nindent 4 }}
spec:
  clusterIP: None
  selector: {{ include "cairn.selector" $root | nindent 4 }}
  ports:
    - {name: redis, port: 6380, targetPort: redis}
{{- if not .Values.tier.passwordSecret }}
{{- /* An upgrade keeps what the installation generated. */}}
{{- $known := (lookup "v1" "Secret" .Release.Namespace $name).data | default dict }}
---
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  labels: {{ include "cairn.labels" $root | nindent 4 }}
data:
  password: {{ include "cairn.generatedSecret" $known.password }}
{{- end }}
{{- end }}
