"""Kernel TLS, in a virtual machine."""
