{{- if .Values.networkPolicy.enabled }}
{{- $labels := include "trued.labels" (list $ "") }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "trued.name" . }}
  labels: {{- $labels | nindent 4 }}
spec:
  podSelector:
    matchLabels: {{- $labels | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels: {{- $labels | nindent 14 }}
    # Git over HTTP and SSH, and the API.
    - ports:
        - port: 7070
        - port: 7022
        {{- if .Values.controller.tlsSecret }}
        - port: 7080
        {{- end }}
    {{- with .Values.networkPolicy.metricsFrom }}
    - from: {{ toJson . }}
      ports:
        - port: 7099
    {{- end }}
{{- end }}
