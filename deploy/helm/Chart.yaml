apiVersion: v2
name: postseal
description: Signed events from devices and signed deliveries back, stored durably in PostgreSQL
version: 0.1.0
appVersion: 0.1.0
