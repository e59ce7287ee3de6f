apiVersion: v2
name: kv-store
description: A Redis-compatible database that keeps every acknowledged write when a machine dies
type: application
version: 0.16.0
appVersion: 0.16.0
