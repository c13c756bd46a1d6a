{{/* The prefix of every name. A StatefulSet's name has at most 52 characters. */}}
{{- define "trued.name" -}}
{{- $name := ternary .Release.Name (printf "%s-trued" .Release.Name) (contains "trued" .Release.Name) -}}
{{- if gt (len $name) 41 }}{{ fail (printf "the name %s is longer than 41 characters; use a shorter release name" $name) }}{{ end -}}
{{- $name -}}
{{- end }}

{{/* Labels, which also serve as selectors and so must never change. Takes (list $ COMPONENT). */}}
{{- define "trued.labels" -}}
app.kubernetes.io/name: trued
app.kubernetes.io/instance: {{ (first .).Release.Name | quote }}
{{- with last . }}
app.kubernetes.io/component: {{ . }}
{{- end }}
{{- end }}

{{/* The fields that all pods share. Takes (list $ VALUES_OF_A_ROLE). */}}
{{- define "trued.pod" -}}
automountServiceAccountToken: false
# Kubernetes would add variables that start with TRUED_, which are settings.
enableServiceLinks: false
securityContext:
  runAsNonRoot: true
  runAsUser: 990
  runAsGroup: 990
  fsGroup: 990
  # The default visits every file of every replica at each start.
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
{{- with (first .).Values.image.pullSecrets }}
imagePullSecrets: {{ toJson . }}
{{- end }}
{{- range $key, $value := pick (last .) "nodeSelector" "tolerations" "priorityClassName" }}
{{ $key }}: {{ toJson $value }}
{{- end }}
{{- end }}

{{/* The fields that all containers share. Takes (list $ VALUES_OF_A_ROLE). */}}
{{- define "trued.container" -}}
{{- $image := (first .).Values.image -}}
image: {{ required "set image.repository" $image.repository }}:{{ $image.tag | default (first .).Chart.AppVersion }}
imagePullPolicy: {{ $image.pullPolicy }}
terminationMessagePolicy: FallbackToLogsOnError
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
{{- range $key, $value := pick (last .) "resources" "envFrom" }}
{{ $key }}: {{ toJson $value }}
{{- end }}
{{- end }}

{{- define "trued.databaseEnv" -}}
{{- $url := required "set database.url" .Values.database.url -}}
{{- if regexMatch "^[^/]*//[^/@]*:[^/]*@|[?&]password=" $url }}
{{- fail "database.url contains a password; move it to the Secret that database.secret names" }}
{{- end -}}
- {name: TRUED_DATABASE__URL, value: {{ quote $url }}}
- {name: TRUED_DATABASE__PASSWORD_FILE, value: /run/trued/database/password}
{{- end }}

{{- define "trued.databaseVolume" -}}
- name: database
  secret: {secretName: {{ required "set database.secret" .Values.database.secret | quote }}, defaultMode: 0440}
{{- end }}

{{- define "trued.recoveryKeySecret" -}}
{{- .Values.recoveryKeySecret | default (printf "%s-recovery-key" (include "trued.name" .)) -}}
{{- end }}
