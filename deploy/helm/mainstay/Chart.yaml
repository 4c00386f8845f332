apiVersion: v2
name: mainstay
description: A cluster of Mainstay, a replicated key-value store
type: application
version: 0.9.0
appVersion: 0.9.0
kubeVersion: ">=1.28.0-0"
