apiVersion: v2
name: tenure
description: Locks, leaders, idempotency keys, queues, settings and counters that stay correct (this chart is a preview)
type: application
# `cargo xtask stamp` writes both versions.
version: 0.3.0
appVersion: 0.3.0
kubeVersion: ">=1.25.0-0"
