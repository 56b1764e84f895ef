"""Modules that have moved, under the names that programs and installed units still use.

This directory is on the path of `broker`, so `errors.py` is imported as `broker.errors`. Nothing in
certmesh imports these modules.
"""
