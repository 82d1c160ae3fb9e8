{{- $root := dict "root" . "role" "index" }}
{{- $name := printf "%s-index" (include "cairn.fullname" .) }}
{{- $known := lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}
{{- $before := int (dig "spec" "replicas" 0 $known) }}
{{- $after := int .Values.index.replicas }}
{{- if and (lt $after $before) (not .Values.index.membersRemoved) }}
{{- fail (printf "index.replicas can't go from %d to %d while the other nodes are members: the rest would be no majority after a failure. Remove them first: `cairn members remove %d`, and so on down to node %d. Then repeat the upgrade with --set index.membersRemoved=true." $before $after $before (add $after 1)) }}
{{- end }}
{{- if and $before (gt $after $before) .Values.index.membersRemoved }}
{{- fail "index.membersRemoved is still true from an earlier upgrade. Repeat the upgrade with --set index.membersRemoved=false, so that the new index nodes can't be stopped by mistake." }}
{{- end }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {{ include "cairn.labels" $root | nindent 4 }}
spec:
  serviceName: {{ $name }}
  replicas: {{ .Values.index.replicas }}
  # Nodes need each other to become ready.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{ include "cairn.selector" $root | nindent 6 }}
  template:
    metadata: {{- include "cairn.podMetadata" $root | nindent 6 }}
    spec:
      {{- include "cairn.pod" $root | nindent 6 }}
      containers:
        - {{- include "cairn.container" $root | nindent 10 }}
          ports:
            - {name: grpc, containerPort: 7400}
            - {name: metrics, containerPort: 7401}
          # A node reads its snapshot and log before it opens its metrics port.
          startupProbe:
            httpGet: {path: /livez, port: metrics, scheme: HTTPS}
            periodSeconds: 1
            failureThreshold: 900
          livenessProbe:
            httpGet: {path: /livez, port: metrics, scheme: HTTPS}
            periodSeconds: 10
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: metrics, scheme: HTTPS}
            periodSeconds: 2
      volumes: {{ include "cairn.volumes" $root | nindent 8 }}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.index.storage.className }}
        storageClassName: {{ . }}
        {{- end }}
        resources:
          requests: {storage: {{ .Values.index.storage.size }}}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels: {{ include "cairn.labels" $root | nindent 4 }}
spec:
  clusterIP: None
  # Nodes find each other before they are ready.
  publishNotReadyAddresses: true
  selector: {{ include "cairn.selector" $root | nindent 4 }}
  ports:
    - {name: grpc, port: 7400, targetPort: grpc}
    - {name: metrics, port: 7401, targetPort: metrics}
{{- if gt (int .Values.index.replicas) 1 }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
  labels: {{ include "cairn.labels" $root | nindent 4 }}
spec:
  maxUnavailable: 1
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels: {{ include "cairn.selector" $root | nindent 6 }}
{{- end }}
{{- if (.Values.index.priorityClass).create }}
---
apiVersion: scheduling.k8s.io/v1
kind: PriorityClass
metadata:
  name: {{ include "cairn.priorityClass" . }}
  labels: {{ include "cairn.labels" $root | nindent 4 }}
value: {{ .Values.index.priorityClass.value | default 1000000 | int }}
description: Index nodes of Cairn, which need a majority to run.
{{- end }}
