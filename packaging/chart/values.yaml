# The number of members: 1, 3 or 5. It cannot be changed after the first installation, because
# members that start with different lists would form two clusters.
members: 3

# How many members run; by default all. 0 stops the cluster and keeps its data. The first start of a
# cluster needs all members.
replicas: null

# The chart refuses an upgrade that could take the majority away, because members are down. Set this
# to the revision that the error names, to allow that one upgrade.
allowOutage: null

# The secret with which members authenticate each other. Create it once, before the installation;
# the chart never changes it. A lone member needs it only with `tls`. Give each release its own,
# because releases with the same secret accept each other's client certificates.
#   (umask 077; tenure member secret > secret)
#   kubectl create secret generic tenure-cluster --from-file=secret
clusterSecret: tenure-cluster

# Flags of `tenure restore`, such as "--replace". While this is set, the first member is restored from
# the backup into its empty volume. README.md of this chart has the steps.
restore: ""

image:
  repository: tenure
  # The release of this chart.
  tag: ""
  pullPolicy: IfNotPresent

# Use TLS for clients. Each client then needs a certificate. Create it on your own machine:
#   tenure certs client NAME --cluster-secret-file secret
tls: false

# Install without `tls`, although every pod that can reach the service may then read and change all
# data. The chart needs one of the two.
insecure: false

# Other flags of `tenure serve`, by their long names. The services and the network policy include the
# ports of `zookeeper`, `consul` and `dns`. DNS needs no login, even with `tls`.
settings:
  # The largest size of the state. If you raise it, raise `resources` too.
  memory-hard-limit: 512MiB
  # label: production
  # zookeeper: 0.0.0.0:2181

storage:
  # The volume of one member: eight times the state at its largest, plus 1 GiB, plus the record
  # files, which hold finished idempotency records. See docs/operating/sizing.md.
  # Neither value can be changed after the installation.
  size: 20Gi
  className: null

# Keep older idempotency records in PostgreSQL. See docs/operating/record-store.md.
recordStore:
  # A secret with the database's postgres:// URL as `url`. Members read it when they start.
  secret: ""
  # A secret with the database's certificate authority as `ca.crt`. Members then verify the
  # database's certificate and name, unless the URL has another `sslmode`.
  ca: ""
  # How many copied records the members keep; by default 2 million.
  window: null

# The state is kept in memory, and a member needs twice its size while it loads it. So request 1 GiB
# more than twice settings.memory-hard-limit. Set limits.memory no lower: a pod that exceeds its
# limit is killed again after every restart. README.md says how many keys fit.
# The backup gets the same resources, because it loads the state to verify it.
resources:
  requests:
    cpu: 250m
    memory: 2Gi

# Where the pods run: nodeSelector, tolerations, affinity, topologySpreadConstraints,
# priorityClassName, imagePullSecrets. Members run on different nodes if there are enough.
# The backup and the relay get only tolerations and imagePullSecrets.
pod: {}

backup:
  # Run `tenure backup run`, which is usually a second behind. See docs/operating/backup.md.
  # Members with empty volumes found a new cluster only if it runs, and finds no earlier backup.
  enabled: true
  # s3://BUCKET/PREFIX. By default, the backup is in a volume.
  url: ""
  # A secret with the encryption key as `key`, and the AWS_* variables. Required with `url`.
  secret: ""
  # How far back the backup reaches.
  retention: 7d
  # The volume. Like the members' default, this is enough for 25 new idempotency keys a second with
  # responses of 1 KiB, if responses are kept for a day and keys for a week.
  # docs/operating/sizing.md has the formula.
  size: 80Gi
  # An existing volume claim. By default the chart creates one, and never deletes it.
  claim: ""
  # With `tls`: a secret with tls.crt, tls.key and ca.crt, for the backup's connection to the members.
  # A new cluster waits for it. `tenure certs client` needs no running cluster.
  certificate: ""
  # If the cluster has users: a secret with `user` and `password` of a user with the permissions
  # `read backups` and `write backups`. Create the secret before you set this. The user can be
  # added later.
  login: ""

# Run `tenure relay`, which turns the rows of a database's outbox into jobs. See docs/guides/outbox.md.
relay:
  # A secret with the database's postgres:// or mysql:// URL as `url`. Without it, no relay runs.
  secret: ""
  # A secret with the database's certificate authority as `ca.crt`. The URL must name the file, which
  # is /database/ca.crt.
  ca: ""
  # The namespace of Tenure that gets the jobs.
  namespace: default
  # The value of `--allow`, if the relay's log says that the outbox belongs to another cluster.
  allow: ""
  # One is enough. More shorten the pause when a node fails, and 0 stops the relay.
  replicas: 1
  # Like backup.certificate and backup.login. The user needs `write queues`.
  certificate: ""
  login: ""
  resources:
    requests:
      cpu: 50m
      memory: 64Mi

# Objects for the Prometheus Operator, which must be installed first.
monitoring:
  # Scrape the members and the relay.
  podMonitor: false
  # Add the alert rules. They cover all clusters, so one release for each Prometheus is enough.
  rules: false
  # The labels by which your Prometheus selects monitors and rules, such as `release: prometheus`.
  labels: {}
  # Like backup.certificate and backup.login. The user needs `read members`.
  certificate: ""
  login: ""
