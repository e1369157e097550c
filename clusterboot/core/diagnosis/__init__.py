"""Decides whether the cluster is Ready and, if it is not, reports one problem for each cause. Pure."""
