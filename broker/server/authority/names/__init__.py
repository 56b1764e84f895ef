"""Who may have which name, and the policy that says so."""
