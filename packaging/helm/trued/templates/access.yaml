{{- $fleet := include "trued.name" . }}
{{- $labels := include "trued.labels" (list $ "") }}
{{- $roles := include "trued.roles" . | fromYaml | keys | sortAlpha }}
{{- $tokens := append $roles "admin" }}
{{- range $roles }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $fleet }}-{{ . }}
  labels: {{- $labels | nindent 4 }}
automountServiceAccountToken: false
{{- end }}
{{- range $tokens }}
---
# The first controller adds the key `token`. Upgrades keep it, because the chart has no data here.
apiVersion: v1
kind: Secret
metadata:
  name: {{ $fleet }}-{{ . }}-token
  labels: {{- $labels | nindent 4 }}
{{- end }}
{{- if not .Values.recoveryKeySecret }}
---
# The first controller adds the key `recovery.key`. Like the volumes, it outlasts `helm uninstall`.
apiVersion: v1
kind: Secret
metadata:
  name: {{ $fleet }}-recovery-key
  labels: {{- $labels | nindent 4 }}
  annotations:
    helm.sh/resource-policy: keep
{{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $fleet }}-write-tokens
  labels: {{- $labels | nindent 4 }}
rules:
  - apiGroups: [""]
    resources: [secrets]
    verbs: [patch]
    resourceNames:
      - {{ $fleet }}-recovery-key
      {{- range $tokens }}
      - {{ $fleet }}-{{ . }}-token
      {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $fleet }}-write-tokens
  labels: {{- $labels | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $fleet }}-write-tokens}
subjects:
  - {kind: ServiceAccount, name: {{ $fleet }}-controller, namespace: {{ quote .Release.Namespace }}}
{{- $readNodes := printf "%s:%s-read-nodes" .Release.Namespace $fleet | quote }}
---
# An agent reads its rack and zone from the labels of its node.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ $readNodes }}
  labels: {{- $labels | nindent 4 }}
rules:
  - {apiGroups: [""], resources: [nodes], verbs: [get]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ $readNodes }}
  labels: {{- $labels | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: {{ $readNodes }}}
subjects:
  - {kind: ServiceAccount, name: {{ $fleet }}-agent, namespace: {{ quote .Release.Namespace }}}
