# Without peer mTLS, any pod that can reach the peer port can impersonate a member.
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
    # Clients in the same namespace.
    - ports: [{port: 2379}]
      from:
        - podSelector: {}
    - ports: [{port: 2381}]
