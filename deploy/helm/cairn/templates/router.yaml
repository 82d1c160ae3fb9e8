{{- $root := dict "root" . "role" "router" }}
{{- $name := printf "%s-router" (include "cairn.fullname" .) }}
{{- $scaling := .Values.router.autoscaling }}
{{- /* From docs/scale.md. */}}
{{- $needed := add1 (max 1 (div (add (int64 .Values.fleet.workers) 199) 200)) }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}
  labels: {{ include "cairn.labels" $root | nindent 4 }}
spec:
  {{- if not $scaling.enabled }}
  replicas: {{ ternary $needed .Values.router.replicas (eq (toString .Values.router.replicas) "auto") }}
  {{- else }}
  {{- /* Without the current number, Helm would reset it to 1 until the autoscaler raises it again. */}}
  {{- with (lookup "apps/v1" "Deployment" .Release.Namespace $name).spec }}
  replicas: {{ .replicas }}
  {{- end }}
  {{- end }}
  strategy:
    rollingUpdate: {maxUnavailable: 0, maxSurge: 1}
  selector:
    matchLabels: {{ include "cairn.selector" $root | nindent 6 }}
  template:
    metadata: {{- include "cairn.podMetadata" $root | nindent 6 }}
    spec:
      {{- include "cairn.pod" $root | nindent 6 }}
      containers:
        - {{- include "cairn.container" $root | nindent 10 }}
          ports:
            - {name: https, containerPort: 8443}
            - {name: metrics, containerPort: 8444}
            {{- if (.Values.picker).enabled }}
            - {name: picker, containerPort: 9002}
            - {name: picker-health, containerPort: 9003}
            {{- end }}
          lifecycle:
            # The router serves new requests until all nodes know that it is going.
            preStop: {sleep: {seconds: 8}}
          livenessProbe:
            httpGet: {path: /livez, port: metrics, scheme: HTTPS}
            periodSeconds: 10
            failureThreshold: 6
          # Without engines, a router stays in the Service, and tells clients that there is none.
          readinessProbe:
            httpGet: {path: "/readyz?exclude=engines", port: metrics, scheme: HTTPS}
            periodSeconds: 2
      volumes:
        - {name: data, emptyDir: {}}
        - {name: cairn-fleet, configMap: {name: {{ include "cairn.fullname" . }}-fleet}}
        {{- include "cairn.volumes" $root | nindent 8 }}
---
{{- /* Always there, and without a checksum in the Pods' template: routers follow its edits, also that of the first tenant. */}}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "cairn.fullname" . }}-fleet
  labels: {{ include "cairn.labels" $root | nindent 4 }}
data:
  fleet.toml: {{ .Values.router.fleet | default "" | toJson }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels: {{ include "cairn.labels" $root | nindent 4 }}
  {{- with .Values.router.service.annotations }}
  annotations: {{ toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ .Values.router.service.type }}
  selector: {{ include "cairn.selector" $root | nindent 4 }}
  ports:
    - {name: https, port: {{ .Values.router.service.port }}, targetPort: https}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
  labels: {{ include "cairn.labels" $root | nindent 4 }}
spec:
  maxUnavailable: 1
  # Routers that aren't ready must not keep a node from being drained.
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels: {{ include "cairn.selector" $root | nindent 6 }}
{{- if $scaling.enabled }}
---
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata:
  name: {{ $name }}
  labels: {{ include "cairn.labels" $root | nindent 4 }}
spec:
  scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: {{ $name }}}
  minReplicas: {{ ternary (min $needed $scaling.maxReplicas) $scaling.minReplicas (eq (toString $scaling.minReplicas) "auto") }}
  maxReplicas: {{ $scaling.maxReplicas }}
  metrics:
    - type: Resource
      resource:
        name: cpu
        target: {type: Utilization, averageUtilization: {{ $scaling.cpuPercent }}}
{{- end }}
