"""The journal records of each feature. `journal.facts` is the namespace of them all."""
