# Routes shop.example.com to the Service shop in the namespace default. See docs/full-stack.md.
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata:
  name: public
  namespace: traefik
spec:
  gatewayClassName: traefik
  listeners:
    - name: web
      protocol: HTTP
      # The port of Traefik's entry point, not of its Service. Clients use port 80.
      port: 8000
      allowedRoutes:
        namespaces: {from: All}
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata:
  name: shop
  namespace: default
spec:
  parentRefs:
    - {group: gateway.networking.k8s.io, kind: Gateway, name: public, namespace: traefik}
  hostnames: [shop.example.com]
  rules:
    - matches:
        - path: {type: PathPrefix, value: /}
      backendRefs:
        - {group: "", kind: Service, name: shop, port: 80}
