"""Connection limits, close codes, and races at close and shutdown."""
