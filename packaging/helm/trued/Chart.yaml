apiVersion: v2
name: trued
description: Self-healing storage for Git, on an existing PostgreSQL database
type: application
version: 0.3.0
appVersion: 0.3.0
kubeVersion: ">=1.30.0-0"
