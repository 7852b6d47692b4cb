apiVersion: v2
name: meridian
description: The Meridian operator, and optionally one region of a Meridian cluster
type: application
version: 0.4.0
appVersion: 0.4.0
kubeVersion: ">=1.30.0-0"
keywords: [event-bus, kafka, operator]
