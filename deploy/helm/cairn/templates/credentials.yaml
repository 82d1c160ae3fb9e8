{{- $credentials := .Values.credentials }}
{{- $name := include "cairn.fullname" . }}
{{- if not $credentials.existingSecret }}
{{- /* An upgrade keeps what the installation generated. */}}
{{- $known := (lookup "v1" "Secret" .Release.Namespace (include "cairn.tokenSecret" .)).data | default dict }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ include "cairn.tokenSecret" . }}
  labels: {{ include "cairn.labels" (dict "root" . "role" "credentials") | nindent 4 }}
  annotations: {cairn/shared-token: {{ include "cairn.sharedToken" . }}}
data:
  {{- include "cairn.tokens.data" (dict "root" . "known" $known) | nindent 2 }}
  tenant-secret: {{ index $known "tenant-secret" | default (include "cairn.generatedSecret" "") }}
  {{- if not $credentials.certManager.enabled }}
  {{- if index $known "tls.crt" }}
  {{- range $key := list "tls.crt" "tls.key" "ca.crt" }}
  {{ $key }}: {{ index $known $key }}
  {{- end }}
  {{- else }}
  {{- $ca := genCA (printf "%s CA" $name) 3650 }}
  {{- $cert := genSignedCert $name (list "127.0.0.1") (include "cairn.dnsNames" . | fromJsonArray) 3650 $ca }}
  tls.crt: {{ $cert.Cert | b64enc }}
  tls.key: {{ $cert.Key | b64enc }}
  ca.crt: {{ $ca.Cert | b64enc }}
  {{- end }}
  {{- end }}
{{- end }}
{{- if $credentials.certManager.enabled }}
{{- $issuer := $credentials.certManager.issuerRef }}
{{- if not $issuer }}
{{- $issuer = dict "name" (printf "%s-ca" $name) "kind" "Issuer" }}
---
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: {{ $name }}-self-signed
spec:
  selfSigned: {}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $name }}-ca
spec:
  isCA: true
  commonName: {{ $name }} CA
  secretName: {{ $name }}-ca
  duration: 87600h
  privateKey: {algorithm: ECDSA, size: 256}
  issuerRef: {name: {{ $name }}-self-signed, kind: Issuer}
---
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: {{ $name }}-ca
spec:
  ca: {secretName: {{ $name }}-ca}
{{- end }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $name }}
spec:
  secretName: {{ include "cairn.tlsSecret" . }}
  dnsNames: {{ include "cairn.dnsNames" . }}
  ipAddresses: [127.0.0.1]
  privateKey: {algorithm: ECDSA, size: 256, encoding: PKCS8, rotationPolicy: Always}
  usages: [server auth, client auth, digital signature]
  issuerRef: {{ toJson $issuer }}
{{- end }}
