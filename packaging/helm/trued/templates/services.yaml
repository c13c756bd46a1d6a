{{- $fleet := include "trued.name" . }}
{{- range $role, $_ := include "trued.roles" . | fromYaml }}
---
# Gives each pod a DNS name.
apiVersion: v1
kind: Service
metadata:
  name: {{ $fleet }}-{{ $role }}
  labels: {{- include "trued.labels" (list $ $role) | nindent 4 }}
spec:
  clusterIP: None
  # An agent becomes ready only after repairs have reached it.
  publishNotReadyAddresses: true
  selector: {{- include "trued.labels" (list $ $role) | nindent 4 }}
  ports:
    - {name: metrics, port: 7099, targetPort: metrics}
{{- end }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $fleet }}-git
  labels: {{- include "trued.labels" (list $ "router") | nindent 4 }}
  annotations: {{ toJson .Values.router.service.annotations }}
spec:
  type: {{ .Values.router.service.type }}
  {{- if ne .Values.router.service.type "ClusterIP" }}
  # Preserves the client's address, on which limits and quotas depend.
  externalTrafficPolicy: Local
  {{- end }}
  selector: {{- include "trued.labels" (list $ "router") | nindent 4 }}
  ports:
    {{- if .Values.router.tlsSecret }}
    - {name: https, port: 443, targetPort: git}
    {{- else }}
    - {name: http, port: 80, targetPort: git}
    {{- end }}
    - {name: ssh, port: 22, targetPort: ssh}
{{- if .Values.controller.tlsSecret }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $fleet }}-api
  labels: {{- include "trued.labels" (list $ "controller") | nindent 4 }}
spec:
  selector: {{- include "trued.labels" (list $ "controller") | nindent 4 }}
  ports:
    - {name: https, port: 443, targetPort: api}
{{- end }}
