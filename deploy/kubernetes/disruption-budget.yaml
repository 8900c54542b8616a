# Evicts one member at a time during node drains, which preserves quorum.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: detcd
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: detcd
