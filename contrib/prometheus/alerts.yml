# Prometheus alerting rules for certmesh. Each description includes the next step to take.
#
#   rule_files: [alerts.yml]              in prometheus.yml
#   promtool test rules alerts.test.yml   tests when each rule does and does not fire
#
# Only the primary exports mesh-wide metrics. Per-host metrics come from both the primary and the
# host itself, so the rules aggregate `by (host)` to produce a single alert.
groups:
  - name: certmesh
    rules:
      - alert: CertmeshCertificateExpiring
        expr: |
          min by (host) (
            (certmesh_certificate_not_after_timestamp_seconds - time())
            / on (instance, host) (
              certmesh_certificate_not_after_timestamp_seconds
              - on (instance, host) certmesh_certificate_not_before_timestamp_seconds
            )
          ) < 0.25
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "The certificate of {{ $labels.host }} expires soon"
          description: >-
            Only {{ $value | humanizePercentage }} of its lifetime remains and it has not been renewed.
            Start the host if it is off. Otherwise run `certmesh cert renew` on it and check the output.

      - alert: CertmeshCAExpiring
        # The maximum, because a standby may not have received a renewed certificate yet.
        expr: max by (kind) (certmesh_ca_not_after_timestamp_seconds) - time() < 90 * 86400
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The CA's {{ $labels.kind }} certificate expires within 90 days"
          description: >-
            Every issued certificate expires with it. Run `certmesh status` on the primary, which
            shows the command that renews or replaces it.

      - alert: CertmeshCrossSignatureExpiring
        expr: max(certmesh_cross_signature_usable_until_timestamp_seconds) - time() < 30 * 86400
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The cross-signature by the external root ends within 30 days"
          description: >-
            Devices that trust only the external root will reject new certificates. Run
            `certmesh status` on the primary, which shows how to renew or replace it.

      - alert: CertmeshCRLExpiring
        expr: certmesh_crl_next_update_timestamp_seconds - time() < 3 * 86400
        for: 15m
        labels:
          severity: critical
        annotations:
          summary: "The CRL at {{ $labels.instance }} expires within three days"
          description: >-
            Services that check an expired CRL reject all certificates. Run `certmesh status` on that
            node to see whether it reaches the primary and whether the CA is locked.

      - alert: CertmeshGuestCertificateExpiring
        # Less than 30 days and a fifth of the lifetime. ACME clients renew well before that.
        expr: |
          min by (guest) (
            certmesh_guest_not_after_timestamp_seconds - time() < clamp_max(
              (certmesh_guest_not_after_timestamp_seconds - certmesh_guest_not_before_timestamp_seconds) / 5,
              30 * 86400
            )
          )
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The certificate of {{ $labels.guest }} expires soon"
          description: >-
            It has not been replaced, or the old one is still in use. Run
            `certmesh cert list --holder {{ $labels.guest }}` on the primary.

      - alert: CertmeshSSHCertificateExpiring
        # Less than 14 days and a fifth of the lifetime. A user certificate for up to a week is meant to expire.
        expr: |
          min by (usage, holder) (
            certmesh_ssh_not_after_timestamp_seconds - time() < clamp_max(
              (certmesh_ssh_not_after_timestamp_seconds - certmesh_ssh_not_before_timestamp_seconds) / 5,
              14 * 86400
            )
            unless
            certmesh_ssh_not_after_timestamp_seconds{usage="user"} - certmesh_ssh_not_before_timestamp_seconds < 7.1 * 86400
          )
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The SSH {{ $labels.usage }} certificate of {{ $labels.holder }} expires soon"
          description: >-
            For a user, sign the key again with `certmesh ssh sign`. For a host, run `certmesh status`
            on it to see why the certificate was not renewed.

      - alert: CertmeshSSHHostsFailing
        expr: max(certmesh_ssh_hosts_failing) > 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "SSH needs attention on {{ $value }} hosts"
          description: >-
            Clients may get host key prompts, and these hosts may miss revocations. Run
            `certmesh status` on the primary to see the hosts and the reasons.

      - alert: CertmeshRenewalFailing
        expr: |
          sum by (instance) (increase(certmesh_renewals_total{result="failed"}[2h])) > 0
          unless
          sum by (instance) (increase(certmesh_renewals_total{result="ok"}[2h])) > 0
        for: 6h
        labels:
          severity: warning
        annotations:
          summary: "Renewals at {{ $labels.instance }} have been failing for six hours"
          description: >-
            Every renewal that this node attempted has failed. Run `certmesh status` on it to see the
            host and the reason, and `certmesh hook log` for hook output.

      - alert: CertmeshOldCertificateServed
        expr: min by (host) (certmesh_certificate_served_match) == 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.host }} is not serving its latest certificate"
          description: >-
            The certificate was renewed, but the service did not load it. Run `certmesh hook log` on
            {{ $labels.host }} to find the failed hook, and `certmesh cert check HOST:PORT` to see
            which certificate a port serves.

      - alert: CertmeshDeploymentFailing
        # Host certificates have the rule above. The next one covers a waiting service.
        expr: max by (host, kind, name) (certmesh_deployment_failing{kind!="host", state!="waiting"}) == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The certificate of {{ $labels.name }} on {{ $labels.host }} is failing"
          description: >-
            A service or sshd does not use a current certificate. Run `certmesh status` on
            {{ $labels.host }} to see the step that failed and the reason.

      - alert: CertmeshProblem
        # Everything that `certmesh status` lists, once it has outlasted a reboot.
        expr: count by (code, subject) (certmesh_problem_since_timestamp_seconds{severity!="info"})
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "certmesh reports {{ $labels.code }} {{ $labels.subject }}"
          description: >-
            Run `certmesh status` on the primary to see the problem and its remedy.

      - alert: CertmeshNoPrimary
        expr: max(certmesh_is_primary) == 0 or absent(certmesh_is_primary)
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "The mesh has no active primary"
          description: >-
            Certificates cannot be issued, renewed or revoked. Run `certmesh standby list` on a standby
            to see why it has not taken over, and `certmesh standby promote` to promote it.

      - alert: CertmeshStandbyLagging
        expr: max by (standby) (certmesh_replica_lag_events) > 10
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Standby {{ $labels.standby }} is {{ $value }} journal entries behind"
          description: >-
            These entries would be lost if the primary's disk failed, and the standby will not take
            over until it has caught up. Run `certmesh standby sync` on it to see the cause.

      - alert: CertmeshStandbyUnreachable
        expr: min by (standby) (certmesh_standby_reachable) == 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Standby {{ $labels.standby }} is unreachable"
          description: >-
            If the primary fails now, members may not find a new one. Run `certmesh standby list` on
            the primary for details. The standby may be off, or a firewall may block its two ports.

      - alert: CertmeshCALocked
        expr: certmesh_ca_unlocked == 0
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "The CA key at {{ $labels.instance }} is locked"
          description: >-
            While the key is locked, a primary cannot sign and a standby cannot take over. Run
            `certmesh ca unlock` on that node. Use `certmesh ca slot add` to set up auto-unlock.

      - alert: CertmeshCannotWrite
        expr: certmesh_storage_ok == 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} cannot write to its ledger"
          description: >-
            A primary in this state cannot issue, renew or revoke certificates. Run `certmesh status`
            on it to see the failing disk or database and how long the certificates remain valid.
            The node resumes automatically once it can write again.

      - alert: CertmeshProcessRestarting
        expr: sum by (instance, worker) (increase(certmesh_worker_restarts_total[1h])) > 5
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.worker }} at {{ $labels.instance }} keeps restarting"
          description: >-
            It restarted {{ $value | printf "%.0f" }} times in the last hour. Run `certmesh ps` for its
            exit status, and check the end of log/{{ $labels.worker }}.log in the node's home directory.

      - alert: CertmeshAuditBroken
        expr: certmesh_audit_chain_ok == 0
        labels:
          severity: critical
        annotations:
          summary: "The audit log at {{ $labels.instance }} does not match the history that hosts recorded"
          description: >-
            An entry was modified, or the journal was replaced with an old copy. Run
            `certmesh audit verify` on that node, preserve the file, and restore from a standby or a backup.

      - alert: CertmeshBackupOld
        expr: |
          certmesh_is_primary == 1
          unless on (instance) (time() - certmesh_backup_last_success_timestamp_seconds < 2 * 86400)
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: "The primary at {{ $labels.instance }} has not been backed up for two days"
          description: >-
            Run `certmesh backup create` on it and check the output. `certmesh status -v` shows why the
            last backup failed. Remove this alert if you disabled backups with `[backup] every = "0s"`.
