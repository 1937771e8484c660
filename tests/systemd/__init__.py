"""The files in deploy/ under systemd, in a virtual machine."""
