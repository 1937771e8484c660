"""The replicated log on a real bucket and a real etcd cluster."""
