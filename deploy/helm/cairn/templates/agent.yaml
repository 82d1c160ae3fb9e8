{{- $root := dict "root" . "role" "agent" }}
{{- $name := printf "%s-agent" (include "cairn.fullname" .) }}
{{- $perNode := eq .Values.agent.kind "DaemonSet" }}
apiVersion: apps/v1
kind: {{ .Values.agent.kind }}
metadata:
  name: {{ $name }}
  labels: {{ include "cairn.labels" $root | nindent 4 }}
spec:
  {{- if $perNode }}
  updateStrategy:
    rollingUpdate: {maxUnavailable: 25%}
  {{- else }}
  replicas: 1
  # Two agents must not serve the same engines.
  strategy: {type: Recreate}
  {{- end }}
  selector:
    matchLabels: {{ include "cairn.selector" $root | nindent 6 }}
  template:
    metadata: {{- include "cairn.podMetadata" $root | nindent 6 }}
    spec:
      {{- include "cairn.pod" $root | nindent 6 }}
      containers:
        - {{- include "cairn.container" $root | nindent 10 }}
          ports:
            - {name: metrics, containerPort: 7402}
          livenessProbe:
            httpGet: {path: /livez, port: metrics, scheme: HTTPS}
            periodSeconds: 10
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: metrics, scheme: HTTPS}
            periodSeconds: 5
      volumes:
        - name: data
          {{- if .Values.agent.hostPath }}
          hostPath: {path: {{ .Values.agent.hostPath }}, type: DirectoryOrCreate}
          {{- else }}
          emptyDir: {}
          {{- end }}
        {{- if include "cairn.hasDirectory" . }}
        - name: directory
          {{- with .Values.directory.claim }}
          persistentVolumeClaim: {claimName: {{ quote . }}}
          {{- else }}
          hostPath: {path: {{ .Values.directory.path | default "/dev/shm/cairn-tier" | quote }}, type: DirectoryOrCreate}
          {{- end }}
        {{- end }}
        {{- include "cairn.volumes" $root | nindent 8 }}
