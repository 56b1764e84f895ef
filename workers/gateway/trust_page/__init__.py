"""The public trust page: root downloads, installation steps and CRLs, over plain HTTP."""
