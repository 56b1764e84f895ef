-- The ledger of a new mesh, as commit ebe1fb4 created it (schema version 11).

BEGIN TRANSACTION;
CREATE TABLE acme_accounts (
        account_id TEXT PRIMARY KEY,
        sequence INTEGER NOT NULL,
        key TEXT NOT NULL,
        jwk TEXT NOT NULL,
        guest_id TEXT NOT NULL,
        source TEXT NOT NULL,
        client TEXT NOT NULL,
        created_at INTEGER NOT NULL,
        bound_stamp TEXT NOT NULL,
        key_stamp TEXT NOT NULL,
        ended INTEGER NOT NULL DEFAULT 0
    ) STRICT, WITHOUT ROWID;
CREATE TABLE acme_orders (
        sequence INTEGER PRIMARY KEY,
        order_id TEXT NOT NULL UNIQUE,
        account_id TEXT NOT NULL,
        names TEXT NOT NULL,
        created_at INTEGER NOT NULL,
        expires_at INTEGER NOT NULL,
        not_after INTEGER NOT NULL,
        serial TEXT NOT NULL DEFAULT ''
    ) STRICT;
CREATE TABLE acme_proofs (
        order_id TEXT NOT NULL,
        name TEXT NOT NULL,
        state TEXT NOT NULL CHECK (state IN ('valid', 'invalid', 'deactivated')),
        challenge TEXT NOT NULL,
        problem TEXT NOT NULL,
        detail TEXT NOT NULL,
        at INTEGER NOT NULL,
        PRIMARY KEY (order_id, name)
    ) STRICT, WITHOUT ROWID;
CREATE TABLE adopted (
        origin_hash TEXT PRIMARY KEY,
        sequence INTEGER NOT NULL
    ) STRICT, WITHOUT ROWID;
CREATE TABLE approvals (
        sequence INTEGER PRIMARY KEY,
        approval_id TEXT NOT NULL UNIQUE,
        host TEXT NOT NULL,
        sans TEXT NOT NULL,
        csr BLOB NOT NULL,
        key_hash TEXT NOT NULL,
        ticket_hash TEXT NOT NULL,
        method TEXT NOT NULL,
        source TEXT NOT NULL,
        words TEXT NOT NULL,
        addresses TEXT NOT NULL,
        mesh_port INTEGER NOT NULL,
        enroll_port INTEGER NOT NULL,
        expires_at INTEGER NOT NULL,
        invite_id TEXT NOT NULL,
        requested_at INTEGER NOT NULL,
        state TEXT NOT NULL DEFAULT 'pending'
            CHECK (state IN ('pending', 'approved', 'denied', 'expired', 'issued')),
        operator TEXT NOT NULL DEFAULT '',
        reason TEXT NOT NULL DEFAULT '',
        member_id TEXT NOT NULL DEFAULT '',
        decided_stamp TEXT NOT NULL DEFAULT '',
        replaces TEXT NOT NULL DEFAULT '',
        note TEXT NOT NULL DEFAULT ''
    ) STRICT;
CREATE TABLE archive (
        hash BLOB PRIMARY KEY,
        sequence INTEGER NOT NULL,
        term INTEGER NOT NULL,
        at INTEGER NOT NULL,
        node TEXT NOT NULL,
        incarnation TEXT NOT NULL,
        actor TEXT NOT NULL,
        event TEXT NOT NULL,
        payload BLOB NOT NULL,
        archived_at INTEGER NOT NULL,
        adopted INTEGER NOT NULL DEFAULT 0
    ) STRICT;
CREATE TABLE bars (
        member_id TEXT PRIMARY KEY,
        sequence INTEGER NOT NULL DEFAULT 0,
        at INTEGER NOT NULL DEFAULT 0,
        reason TEXT NOT NULL DEFAULT '',
        stamp TEXT NOT NULL DEFAULT '',
        lifted TEXT NOT NULL DEFAULT ''
    ) STRICT, WITHOUT ROWID;
CREATE TABLE certificates (
        sequence INTEGER PRIMARY KEY,
        serial TEXT NOT NULL UNIQUE,
        member_id TEXT NOT NULL REFERENCES members (member_id),
        previous INTEGER NOT NULL,
        key_hash TEXT NOT NULL,
        not_before INTEGER NOT NULL,
        not_after INTEGER NOT NULL,
        renew_at INTEGER NOT NULL
    ) STRICT;
CREATE TABLE guest_certificates (
        sequence INTEGER PRIMARY KEY,
        serial TEXT NOT NULL UNIQUE,
        guest_id TEXT NOT NULL REFERENCES guests (guest_id),
        key_hash TEXT NOT NULL,
        names TEXT NOT NULL,
        not_before INTEGER NOT NULL,
        not_after INTEGER NOT NULL,
        way TEXT NOT NULL,
        is_current INTEGER NOT NULL DEFAULT 1,
        revoked_at INTEGER
    ) STRICT;
CREATE TABLE guest_names (
        name TEXT NOT NULL,
        guest_id TEXT NOT NULL,
        PRIMARY KEY (name, guest_id)
    ) STRICT, WITHOUT ROWID;
CREATE TABLE guest_revocations (
        guest_id TEXT PRIMARY KEY,
        at INTEGER NOT NULL,
        reason TEXT NOT NULL
    ) STRICT, WITHOUT ROWID;
CREATE TABLE guests (
        guest_id TEXT PRIMARY KEY,
        sequence INTEGER NOT NULL,
        label TEXT NOT NULL,
        names TEXT NOT NULL,
        use TEXT NOT NULL CHECK (use IN ('server', 'client')),
        lifetime_s INTEGER NOT NULL,
        owner TEXT NOT NULL,
        below TEXT NOT NULL,
        created_at INTEGER NOT NULL,
        stamp TEXT NOT NULL,
        changed_stamp TEXT NOT NULL DEFAULT '',
        revoked_at INTEGER,
        reason TEXT NOT NULL DEFAULT ''
    ) STRICT, WITHOUT ROWID;
CREATE TABLE head (
        id INTEGER PRIMARY KEY CHECK (id = 1),
        term INTEGER NOT NULL,
        sequence INTEGER NOT NULL,
        hash BLOB NOT NULL
    ) STRICT;
INSERT INTO "head" VALUES(1,1,2,X'3AA3CD69A49B4F5662C9ED1F274AEE63049069EB83469AD2AEC03A6F68B719DE');
CREATE TABLE invites (
        sequence INTEGER PRIMARY KEY,
        invite_id TEXT NOT NULL UNIQUE,
        host TEXT NOT NULL,
        sans TEXT NOT NULL,
        expires_at INTEGER NOT NULL,
        state TEXT NOT NULL DEFAULT 'open' CHECK (state IN ('open', 'used', 'revoked')),
        member_id TEXT NOT NULL DEFAULT '',
        key_hash TEXT NOT NULL DEFAULT '',
        created_at INTEGER NOT NULL,
        term INTEGER NOT NULL,
        used_sequence INTEGER NOT NULL DEFAULT 0,
        used_stamp TEXT NOT NULL DEFAULT '',
        rejoin INTEGER NOT NULL DEFAULT 0
    ) STRICT;
CREATE TABLE journal (
        sequence INTEGER PRIMARY KEY CHECK (sequence > 0),
        term INTEGER NOT NULL,
        at INTEGER NOT NULL,
        node TEXT NOT NULL,
        incarnation TEXT NOT NULL,
        actor TEXT NOT NULL,
        event TEXT NOT NULL,
        payload BLOB NOT NULL,
        previous_hash BLOB NOT NULL,
        hash BLOB NOT NULL
    ) STRICT;
INSERT INTO "journal" VALUES(1,1,1798261464,'atlas','aea37e49e8dd12b7','init','mesh.created',X'8CA46B696E64AC6D6573682E63726561746564A76D6573685F6964D9203166336432363961303565353236323366353530356362313739383162316564A46E616D65A4686F6D65A6646F6D61696EAD686F6D652E696E7465726E616CA370696ED94063666564366638356163326638613531376165326235343431303363326134663931633238313238313737383037333734663033613337393134323839343035AF656E726F6C6C6D656E745F6F70656EC3A8617070726F76616CC2A56E616D657393AB2A2E686F6D652E61727061A72A2E6C6F63616CAA2A2E696E7465726E616CA86E6574776F726B7395AA31302E302E302E302F38AD3137322E31362E302E302F3132AE3139322E3136382E302E302F3136AB3132372E302E302E302F38A8666330303A3A2F37A6706F6C6963798BA770726F66696C65A76A7573742D6D65A56E616D657393AB2A2E686F6D652E61727061A72A2E6C6F63616CAA2A2E696E7465726E616CA86E6574776F726B7395AA31302E302E302E302F38AD3137322E31362E302E302F3132AE3139322E3136382E302E302F3136AB3132372E302E302E302F38A8666330303A3A2F37A977696C646361726473C2AF6C6561665F6C69666574696D655F73CE00278D00A872656E65775F6174CB3FE55810624DD2F2AF6F75746167655F6275646765745F73CE00093A80AF657870697265645F67726163655F7300A8617070726F76616CC2B16F70657261746F725F7265717569726564C2AA756E617474656E646564C3A8726F6F745F63726CC4EC3081E9308190020101300A06082A8648CE3D04030230303111300F060355040A0C08636572746D657368311B301906035504030C12686F6D6520726F6F74203166336432363961170D3236313232363035303332345A170D3336313232333035303432345AA02F302D301F0603551D2304183016801486841C6A4F9A7C9668554F84B15BAF8DA986313E300A0603551D140403020101300A06082A8648CE3D040302034800304502200A7AC83E16178FD1EC41672CE8333E2577F8DFE24BC7729696C473E18E0C7900022100F0019C0318D0294B49729CB99FD041AC91FDF4AA85C712F5DD46BC09093E9A90AC7265636F766572795F6B6579D94038633039633962376533636432633835303230346162393433393361623236363537643539313331626635613561626234613566626564383364636234653632',X'0000000000000000000000000000000000000000000000000000000000000000',X'97EDE05687D6B3F9D6DABCE8201E86C781B239EF86BA682F7BD54BE0245A8828');
INSERT INTO "journal" VALUES(2,1,1798261464,'atlas','aea37e49e8dd12b7','init','member.joined',X'88A46B696E64AD6D656D6265722E6A6F696E6564A96D656D6265725F6964D9203932396130666639336466353338353633653236346334643333326335313034A4686F7374A561746C6173A473616E7393B361746C61732E686F6D652E696E7465726E616CAB61746C61732E6C6F63616CA93132372E302E302E31A4726F6C65A77072696D617279A8656E64706F696E7485A4686F7374A561746C6173A961646472657373657391A93132372E302E302E31AB656E726F6C6C5F706F7274CD1DDAA96D6573685F706F7274CD1DDBAB7365727665725F6E616D65B361746C61732E686F6D652E696E7465726E616CA66D6574686F64A4696E6974AB617070726F76616C5F6964A0',X'97EDE05687D6B3F9D6DABCE8201E86C781B239EF86BA682F7BD54BE0245A8828',X'3AA3CD69A49B4F5662C9ED1F274AEE63049069EB83469AD2AEC03A6F68B719DE');
CREATE TABLE local (key TEXT PRIMARY KEY, value BLOB NOT NULL) STRICT, WITHOUT ROWID;
INSERT INTO "local" VALUES('ledger.incarnation',X'61656133376534396538646431326237');
INSERT INTO "local" VALUES('ledger.term',X'31');
CREATE TABLE members (
        member_id TEXT PRIMARY KEY,
        sequence INTEGER NOT NULL,
        host TEXT NOT NULL,
        state TEXT NOT NULL CHECK (state IN ('active', 'revoked')),
        role TEXT NOT NULL,
        sans TEXT NOT NULL,
        endpoint TEXT NOT NULL,
        joined_at INTEGER NOT NULL,
        method TEXT NOT NULL,
        current_serial TEXT NOT NULL DEFAULT '',
        revoked_at INTEGER,
        served TEXT NOT NULL DEFAULT 'unknown',
        served_serial TEXT NOT NULL DEFAULT '',
        served_detail TEXT NOT NULL DEFAULT '',
        last_error TEXT NOT NULL DEFAULT '',
        current_sequence INTEGER NOT NULL DEFAULT 0,
        renew_at INTEGER,
        not_after INTEGER,
        last_not_after INTEGER NOT NULL DEFAULT 0,
        current_not_before INTEGER NOT NULL DEFAULT 0,
        stamp TEXT NOT NULL,
        nominated INTEGER NOT NULL DEFAULT 0,
        role_sequence INTEGER NOT NULL,
        role_stamp TEXT NOT NULL DEFAULT '',
        endpoint_stamp TEXT NOT NULL DEFAULT '',
        name_sequence INTEGER NOT NULL DEFAULT 0,
        name_stamp TEXT NOT NULL DEFAULT '',
        served_at INTEGER,
        serving_until INTEGER,
        renamed_sequence INTEGER NOT NULL DEFAULT 0,
        outgrown_sequence INTEGER NOT NULL DEFAULT 0,
        outgrown_at INTEGER,
        holder_key TEXT NOT NULL DEFAULT ''
    ) STRICT, WITHOUT ROWID;
INSERT INTO "members" VALUES('929a0ff93df538563e264c4d332c5104',2,'atlas','active','primary','["atlas.home.internal","atlas.local","127.0.0.1"]','{"host":"atlas","addresses":["127.0.0.1"],"enroll_port":7642,"mesh_port":7643,"server_name":"atlas.home.internal"}',1798261464,'init','',NULL,'unknown','','','',0,NULL,NULL,0,0,'0000000000000001 0000000000000002 atlas aea37e49e8dd12b7',0,2,'','',0,'',NULL,NULL,0,0,NULL,'');
CREATE TABLE mesh (
        id INTEGER PRIMARY KEY CHECK (id = 1),
        mesh_id TEXT NOT NULL,
        name TEXT NOT NULL,
        domain TEXT NOT NULL,
        pin TEXT NOT NULL,
        enrollment_open INTEGER NOT NULL,
        policy TEXT NOT NULL,
        created_at INTEGER NOT NULL,
        enrollment_sequence INTEGER NOT NULL,
        enrollment_stamp TEXT NOT NULL,
        policy_stamp TEXT NOT NULL,
        policy_sequence INTEGER NOT NULL DEFAULT 0,
        totp_sequence INTEGER NOT NULL DEFAULT 0,
        totp_nonce BLOB NOT NULL DEFAULT x'',
        totp_ciphertext BLOB NOT NULL DEFAULT x'',
        totp_stamp TEXT NOT NULL DEFAULT '',
        recovery_key TEXT NOT NULL DEFAULT ''
    ) STRICT;
INSERT INTO "mesh" VALUES(1,'1f3d269a05e52623f5505cb17981b1ed','home','home.internal','cfed6f85ac2f8a517ae2b544103c2a4f91c28128177807374f03a37914289405',1,'{"profile":"just-me","names":["*.home.arpa","*.local","*.internal"],"networks":["10.0.0.0/8","172.16.0.0/12","192.168.0.0/16","127.0.0.0/8","fc00::/7"],"wildcards":false,"leaf_lifetime_s":2592000,"renew_at":0.667,"outage_budget_s":604800,"expired_grace_s":0,"approval":false,"operator_required":false,"unattended":true}',1798261464,1,'0000000000000001 0000000000000001 atlas aea37e49e8dd12b7','0000000000000001 0000000000000001 atlas aea37e49e8dd12b7',0,0,X'',X'','','8c09c9b7e3cd2c850204ab94393ab26657d59131bf5a5abb4a5fbed83dcb4e62');
CREATE TABLE notices (
        number INTEGER PRIMARY KEY AUTOINCREMENT,
        notice_id TEXT NOT NULL UNIQUE,
        body BLOB NOT NULL,
        state TEXT NOT NULL CHECK (state IN ('waiting', 'sent', 'dropped')),
        attempts INTEGER NOT NULL,
        tries BLOB NOT NULL
    ) STRICT;
CREATE TABLE outside_roots (
        pin TEXT PRIMARY KEY,
        sequence INTEGER NOT NULL,
        stamp TEXT NOT NULL,
        root BLOB NOT NULL,
        cross_certificates BLOB NOT NULL
    ) STRICT;
CREATE TABLE presence (member_id TEXT PRIMARY KEY, body BLOB NOT NULL) STRICT, WITHOUT ROWID;
CREATE TABLE promotions (
        stamp TEXT PRIMARY KEY,
        sequence INTEGER NOT NULL,
        member_id TEXT NOT NULL
    ) STRICT, WITHOUT ROWID;
CREATE TABLE requests (
        request_id BLOB PRIMARY KEY,
        at INTEGER NOT NULL,
        reply BLOB NOT NULL
    ) STRICT;
CREATE TABLE reviews (
        review_id TEXT PRIMARY KEY,
        rule TEXT NOT NULL,
        subject TEXT NOT NULL,
        kept TEXT NOT NULL,
        lost TEXT NOT NULL,
        at INTEGER NOT NULL,
        sequence INTEGER NOT NULL,
        open INTEGER NOT NULL DEFAULT 1
    ) STRICT, WITHOUT ROWID;
CREATE TABLE revocations (
        sequence INTEGER PRIMARY KEY,
        member_id TEXT NOT NULL UNIQUE,
        revoked_at INTEGER NOT NULL,
        reason TEXT NOT NULL,
        stamp TEXT NOT NULL,
        cause TEXT NOT NULL
    ) STRICT;
CREATE TABLE rollovers (
        pin TEXT PRIMARY KEY,
        sequence INTEGER NOT NULL,
        phase TEXT NOT NULL CHECK (phase IN ('trusting', 'switched', 'retired', 'aborted')),
        root BLOB NOT NULL,
        issuing BLOB NOT NULL,
        retiring_pin TEXT NOT NULL,
        retiring_root BLOB NOT NULL,
        retiring_issuing BLOB NOT NULL,
        nonce BLOB NOT NULL,
        ciphertext BLOB NOT NULL,
        root_crl BLOB NOT NULL,
        started_at INTEGER NOT NULL,
        switched_sequence INTEGER NOT NULL DEFAULT 0
    ) STRICT;
CREATE TABLE token_revocations (
        token_id TEXT PRIMARY KEY,
        sequence INTEGER NOT NULL
    ) STRICT, WITHOUT ROWID;
CREATE TABLE tokens (
        sequence INTEGER PRIMARY KEY,
        token_id TEXT NOT NULL UNIQUE,
        name TEXT NOT NULL,
        scopes TEXT NOT NULL,
        expires_at INTEGER NOT NULL,
        created_at INTEGER NOT NULL
    ) STRICT;
CREATE TABLE totals (
        id INTEGER PRIMARY KEY CHECK (id = 1),
        members_active INTEGER NOT NULL,
        bundle_sequence INTEGER NOT NULL
    ) STRICT;
INSERT INTO "totals" VALUES(1,1,2);
CREATE TABLE totp_losers (
        step INTEGER NOT NULL,
        stamp TEXT NOT NULL,
        sequence INTEGER NOT NULL,
        key_hash TEXT NOT NULL,
        PRIMARY KEY (step, stamp)
    ) STRICT, WITHOUT ROWID;
CREATE TABLE totp_steps (
        step INTEGER PRIMARY KEY,
        at INTEGER NOT NULL,
        sequence INTEGER NOT NULL,
        stamp TEXT NOT NULL,
        key_hash TEXT NOT NULL
    ) STRICT;
CREATE TABLE troubles (
        event TEXT NOT NULL,
        about TEXT NOT NULL,
        host TEXT NOT NULL,
        at INTEGER NOT NULL,
        step INTEGER NOT NULL,
        mark TEXT NOT NULL,
        detail TEXT NOT NULL,
        told INTEGER NOT NULL,
        PRIMARY KEY (about, event)
    ) STRICT, WITHOUT ROWID;
CREATE TABLE worker_grants (
        sequence INTEGER PRIMARY KEY,
        grant_id TEXT NOT NULL UNIQUE,
        member_id TEXT NOT NULL,
        host TEXT NOT NULL,
        enrolled_at INTEGER NOT NULL
    ) STRICT;
CREATE TABLE worker_keys (
        grant_id TEXT PRIMARY KEY,
        public_key TEXT NOT NULL,
        sequence INTEGER NOT NULL,
        stamp TEXT NOT NULL
    ) STRICT, WITHOUT ROWID;
CREATE TABLE worker_revocations (
        grant_id TEXT PRIMARY KEY,
        sequence INTEGER NOT NULL
    ) STRICT, WITHOUT ROWID;
CREATE TRIGGER journal_is_append_only BEFORE UPDATE ON journal
        BEGIN SELECT RAISE(ABORT, 'the journal is append-only'); END;
CREATE TRIGGER journal_keeps_its_rows BEFORE DELETE ON journal
        BEGIN SELECT RAISE(ABORT, 'the journal is append-only'); END;
CREATE INDEX requests_by_age ON requests (at);
CREATE INDEX troubles_by_kind ON troubles (event, told, at);
CREATE INDEX notices_waiting ON notices (number) WHERE state = 'waiting';
CREATE INDEX members_by_host ON members (host, sequence);
CREATE INDEX members_due ON members (renew_at, member_id) WHERE state = 'active';
CREATE INDEX members_serving ON members (serving_until, member_id, state)
        WHERE state = 'active';
CREATE INDEX members_troubled ON members (current_sequence) WHERE state = 'active'
        AND (served IN ('stale', 'failed') OR last_error <> ''
            OR served_serial NOT IN ('', current_serial));
CREATE INDEX members_revoked ON members (last_not_after) WHERE state = 'revoked';
CREATE INDEX members_holding_keys ON members (sequence)
        WHERE state = 'active' AND role IN ('primary', 'standby');
CREATE INDEX members_nominated ON members (sequence) WHERE state = 'active' AND nominated = 1;
CREATE INDEX members_outgrown ON members (outgrown_sequence)
        WHERE state = 'active' AND outgrown_sequence > 0;
CREATE INDEX members_renamed ON members (name_sequence)
        WHERE state = 'active' AND name_sequence > 0;
CREATE INDEX invites_with_names ON invites (sequence) WHERE sans <> '[]';
CREATE INDEX approvals_by_key ON approvals (host, key_hash);
CREATE INDEX approvals_by_state ON approvals (state);
CREATE INDEX approvals_pending ON approvals (expires_at) WHERE state = 'pending';
CREATE INDEX totp_losers_by_key ON totp_losers (key_hash);
CREATE INDEX reviews_open ON reviews (sequence) WHERE open = 1;
CREATE INDEX worker_grants_by_member ON worker_grants (member_id);
CREATE INDEX worker_keys_by_key ON worker_keys (public_key);
CREATE INDEX guests_by_label ON guests (label, stamp);
CREATE INDEX guests_owned ON guests (owner) WHERE owner <> '';
CREATE INDEX guests_with_domains ON guests (guest_id) WHERE below <> '[]';
CREATE INDEX guest_certificates_of ON guest_certificates (guest_id, sequence);
CREATE INDEX guest_certificates_ending ON guest_certificates (not_after)
        WHERE is_current = 1 AND revoked_at IS NULL;
CREATE INDEX guest_certificates_revoked ON guest_certificates (not_after)
        WHERE revoked_at IS NOT NULL;
CREATE INDEX acme_accounts_by_key ON acme_accounts (key);
CREATE INDEX acme_accounts_of ON acme_accounts (guest_id) WHERE guest_id <> '';
CREATE INDEX acme_orders_of ON acme_orders (account_id, sequence);
DELETE FROM "sqlite_sequence";
COMMIT;
PRAGMA application_id = 1129139271;
PRAGMA user_version = 11;
