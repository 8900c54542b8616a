# Without TLS, whoever reaches the port for members can speak as one.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: detcd
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: detcd
  ingress:
    - ports: [{port: 2380}]
      from:
        - podSelector:
            matchLabels:
              app.kubernetes.io/name: detcd
    # Clients of the same namespace.
    - ports: [{port: 2379}]
      from:
        - podSelector: {}
    - ports: [{port: 2381}]
