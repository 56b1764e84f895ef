"""An operator's changes to the CA: rollover, reissue, unlock methods and the recovery kit."""
