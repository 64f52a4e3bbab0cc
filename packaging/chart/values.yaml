# The number of members: 1, 3 or 5. It cannot be changed after the first installation, because
# members that start with different lists would form two clusters.
members: 3

# How many members run; by default all. 0 stops the cluster and keeps its data. The first start of a
# cluster needs all members.
replicas: null

# The secret with which members authenticate each other. Create it once, before the installation;
# the chart never changes it. A lone member needs none.
#   kubectl create secret generic tenure-cluster --from-literal=secret="$(tenure member secret)"
clusterSecret: tenure-cluster

# Join tokens for members that are added after the restore of a backup. README.md of this chart has
# the steps. A member that has lost its volume needs no token.
join: {}
  # tenure-1: tenure1-...

# The name of a backup, from which the first member is restored into its empty volume. README.md has
# the steps.
restore: ""

image:
  repository: tenure
  # The release of this chart.
  tag: ""
  pullPolicy: IfNotPresent

# Use TLS for clients. Without it, every pod that can reach the service may read and change all
# data. With it, each client needs a certificate: `tenure certs client NAME --data-dir /data/tenure`
# creates one in the pod of a member.
tls: false

# Other flags of `tenure serve`, by their long names.
settings: {}
  # label: production
  # memory-hard-limit: 2GiB

storage:
  # The volume of one member: eight times the size of the state, plus 1 GiB, plus the record files,
  # which hold finished idempotency records. See docs/operating/sizing.md.
  size: 20Gi
  className: null

# The state is kept in memory: at most 4 GiB, or settings.memory-hard-limit. While a member loads
# the state, it needs twice as much. A pod that exceeds its memory limit is killed again after every
# restart. So if you set limits.memory, make it 1 GiB more than twice settings.memory-hard-limit.
resources:
  requests:
    cpu: 250m
    memory: 512Mi

# Where the pods run: nodeSelector, tolerations, affinity, topologySpreadConstraints,
# priorityClassName, imagePullSecrets. Members run on different nodes if there are enough.
pod: {}

backup:
  # When to save a backup, in cron format. Empty: never.
  schedule: "0 3 * * *"
  # How many backups to keep. An old one is deleted only after a new one is complete.
  rotate: 7
  # The volume for the backups. Each of them is about as large as the state plus the record files.
  size: 10Gi
  # An existing volume claim. By default the chart creates one, and never deletes it.
  claim: ""
  # With `tls`: a secret with tls.crt, tls.key and ca.crt, for the client that saves the backup.
  certificate: ""
  # If the cluster has users: a secret with `user` and `password` of a user with the permission
  # `read backups`.
  login: ""
