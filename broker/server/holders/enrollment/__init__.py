"""Host enrollment: invites, TOTP codes, API tokens and operator approval."""
