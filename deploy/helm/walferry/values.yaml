# One entry per outbox. An entry named "orders" gets
#   CDC_NAME               orders
#   CDC_SLOT__NAME         walferry_orders
#   CDC_SLOT__PUBLICATION  walferry_orders
# so renaming it starts a different relay. An entry can override those three in its
# `settings`, the name of its objects (RELEASE-NAME) with `fullnameOverride`, and every
# value from `image` to `volumeMounts`. Maps are merged; lists are replaced.
#
# The chart refuses two entries with the same CDC_NAME, or with the same slot on one host.
# It cannot compare hosts that are named in different Secrets.
relays: []
#  - name: orders
#    settings:
#      CDC_POSTGRES__DSN: postgresql://relay@orders-db:5432/orders
#    secretFiles:
#      CDC_POSTGRES__PASSWORD_FILE: {name: orders-db, key: password}

# The image, with its tag. A published chart names its release's image. With the chart of a
# checkout, name the one that you built from the Dockerfile.
image: ""
imagePullPolicy: ""
imagePullSecrets: []

# Environment variables; docs/settings.md lists walferry's. A list is joined with commas,
# a map becomes JSON, and null in an entry removes an inherited setting. They are stored as
# plain text, so the chart refuses secrets here: the settings in files/sensitive.json, URLs
# with a password or with a token in the query, and variables that end in PASSWORD, SECRET,
# SECRET_ACCESS_KEY or TOKEN. Your own workloads find a copy in the ConfigMap RELEASE-NAME.
settings:
  # Also determines the port of the probes. For IPv6: "[::]:8080".
  CDC_HTTP__LISTEN: 0.0.0.0:8080

# Settings whose values come from Secrets. Restart the relay after changing one.
secretSettings: {}
#  CDC_KAFKA__SASL__PASSWORD: {name: kafka, key: password}

# Settings that name a file. The Secret's key is mounted, and the setting is its path.
# A password file can be rotated without a restart.
secretFiles: {}
#  CDC_KAFKA__SSL__CAFILE: {name: kafka-ca, key: ca.crt}  # with the protocol SSL or SASL_SSL

# A Job that creates the outbox table, publication, slot and position store if they are
# missing. It runs again whenever its image or settings change.
init:
  enabled: true
  args: [init, --yes]
  # Overrides for this Job and for `cdc destroy`, such as the login of the table's owner.
  settings: {}
  secretSettings: {}
  secretFiles: {}

# One relay leads; the others stand by.
replicas: 2
disruptionBudget:
  enabled: true
# Keep it above CDC_GRACE_S.
terminationGracePeriodSeconds: 30
resources:
  requests: {cpu: 100m, memory: 128Mi}
  limits: {memory: 512Mi}

startupProbe:
  httpGet: {path: /livez, port: http}
  periodSeconds: 2
  timeoutSeconds: 3
  failureThreshold: 60
livenessProbe:
  httpGet: {path: /livez, port: http}
  timeoutSeconds: 3
readinessProbe:
  httpGet: {path: /readyz, port: http}
  periodSeconds: 5
  timeoutSeconds: 3

# These meet the "restricted" Pod Security Standard. On OpenShift, set the ids to null.
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  seccompProfile: {type: RuntimeDefault}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}

# An existing ServiceAccount, for IAM authentication. The relay never calls Kubernetes.
serviceAccountName: ""
# Or create one for each relay, with the name of its Deployment and these annotations:
#   eks.amazonaws.com/role-arn: arn:aws:iam::123456789012:role/relay
#   iam.gke.io/gcp-service-account: relay@PROJECT_ID.iam.gserviceaccount.com
serviceAccountAnnotations: {}
priorityClassName: ""
podLabels: {}
podAnnotations: {}
nodeSelector: {}
affinity: {}
tolerations: []
# A variable in `settings` takes precedence over these.
envFrom: []
volumes: []
volumeMounts: []

# These two need the Prometheus Operator, which selects them by their labels.
podMonitor:
  enabled: false
  interval: 15s
  labels: {}
prometheusRule:
  enabled: false
  labels: {}

# A ConfigMap for Grafana's dashboard sidecar.
dashboards:
  enabled: false
  labels: {grafana_dashboard: "1"}
  annotations: {}

# A one-off command. Set this only for `helm template --show-only templates/command.yaml`.
command:
  relay: ""
  args: [check]
