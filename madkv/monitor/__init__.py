"""A daemon's HTTP port: Prometheus metrics, liveness and readiness probes, and the cluster status page.

Start with `service`, which maps the routes to `metrics`, `probes` and `view`. `port` is the HTTP server, and
`starting` answers until a machine has its nodes.
"""
