"""Decides what needs attention. Every health view presents the list that `verdict` returns.

`findings` turns observations into problems. `rules` gives each code its severity, its remedy and
its alert. `verdict` combines them with the problems of the other key holders. `recovery` decides
whether a problem that has left the list is really over.
"""
