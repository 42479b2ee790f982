apiVersion: v2
name: starling
description: A Starling peer that runs GPU jobs on this cluster
version: 0.4.0
appVersion: 0.4.0
kubeVersion: ">=1.26.0-0"
