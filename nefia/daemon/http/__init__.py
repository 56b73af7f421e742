"""The optional HTTP listener: health checks for load balancers, metrics, and the status page.

`server` accepts connections, `app` has the routes, `probes` the health checks, and `metrics` the
Prometheus metrics. `source` gets their data through the admin API, and only reads.
`admin.redaction` removes program output from it. The package is imported only if `http.listen` is
set.
"""
