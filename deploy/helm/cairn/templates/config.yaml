{{- /*
Pods have their configuration in an annotation (cairn.podMetadata). Those of earlier releases read a ConfigMap, which stays as it is until the upgrade
after their end: if the new Pods fail, the old ones must be able to start again.
*/}}
{{- range $role := splitList " " (include "cairn.roles" .) }}
{{- $name := printf "%s-%s" (include "cairn.fullname" $) $role }}
{{- $known := lookup "v1" "ConfigMap" $.Release.Namespace $name }}
{{- $isUsed := false }}
{{- if eq (dig "metadata" "annotations" "meta.helm.sh/release-name" "" $known) $.Release.Name }}
{{- range (lookup "v1" "Pod" $.Release.Namespace "").items }}
{{- range .spec.volumes }}
{{- $isUsed = or $isUsed (eq (dig "configMap" "name" "" .) $name) }}
{{- end }}
{{- end }}
{{- end }}
{{- if $isUsed }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}
  labels: {{ include "cairn.labels" (dict "root" $ "role" $role) | nindent 4 }}
data: {{ toJson $known.data }}
{{- end }}
{{- end }}
