apiVersion: v2
name: mainstay
description: Three nodes of Mainstay, a replicated key-value store
type: application
version: 0.2.0
kubeVersion: ">=1.28.0-0"
