# Nodes are drained one after the other, so that two of three members always run.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: detcd
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: detcd
