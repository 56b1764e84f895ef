"""The part of step-ca's API with which the `step` CLI signs people in. Imported on first use."""
