# Patroni's configuration for every database node. Names, addresses, paths and passwords come from the environment.
scope: postseal
bootstrap:
  initdb: [data-checksums, encoding: UTF8, locale: C.UTF-8]
  dcs:
    # A commit waits for one standby, and only a standby with every such commit is promoted.
    synchronous_mode: quorum
    # Without any standby, commits wait instead of becoming asynchronous.
    synchronous_mode_strict: true
    # A silent primary is replaced after `ttl` seconds. Patroni allows no less than 20.
    ttl: 20
    loop_wait: 2
    retry_timeout: 5
    # A crashed primary is replaced at once.
    primary_start_timeout: 0
    # The primary survives an outage of etcd while it reaches all other nodes.
    failsafe_mode: true
    postgresql:
      use_pg_rewind: true
      parameters:
        max_connections: 200
        unix_socket_directories: ""
        wal_receiver_timeout: 5s
        wal_sender_timeout: 5s
      pg_hba:
        - host all all samenet scram-sha-256
        - host replication replicator samenet scram-sha-256
postgresql:
  authentication:
    superuser: {username: postgres}
    replication: {username: replicator}
  basebackup: {checkpoint: fast}
