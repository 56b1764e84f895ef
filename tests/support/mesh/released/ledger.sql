-- The ledger of a mesh of one node, as the first release made it: the version is 6.

BEGIN TRANSACTION;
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
CREATE TABLE head (
        id INTEGER PRIMARY KEY CHECK (id = 1),
        term INTEGER NOT NULL,
        sequence INTEGER NOT NULL,
        hash BLOB NOT NULL
    ) STRICT;
INSERT INTO "head" VALUES(1,1,2,X'75CA3283CB375D3ED4E902221D0D5A6C2D5AE004617784B29BFE82BBE95A0639');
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
INSERT INTO "journal" VALUES(1,1,1797956229,'atlas','bf973f16454f0409','init','mesh.created',X'8CA46B696E64AC6D6573682E63726561746564A76D6573685F6964D9203435306532666135303965653031393163636335633132396131326561613537A46E616D65A4686F6D65A6646F6D61696EAD686F6D652E696E7465726E616CA370696ED94037636533646135613331303064653539656362326132386232306234396533316261663566376363356237303431636635323835343635373636396237343838AF656E726F6C6C6D656E745F6F70656EC3A8617070726F76616CC2A56E616D657393AB2A2E686F6D652E61727061A72A2E6C6F63616CAA2A2E696E7465726E616CA86E6574776F726B7395AA31302E302E302E302F38AD3137322E31362E302E302F3132AE3139322E3136382E302E302F3136AB3132372E302E302E302F38A8666330303A3A2F37A6706F6C6963798BA770726F66696C65A76A7573742D6D65A56E616D657393AB2A2E686F6D652E61727061A72A2E6C6F63616CAA2A2E696E7465726E616CA86E6574776F726B7395AA31302E302E302E302F38AD3137322E31362E302E302F3132AE3139322E3136382E302E302F3136AB3132372E302E302E302F38A8666330303A3A2F37A977696C646361726473C2AF6C6561665F6C69666574696D655F73CE00278D00A872656E65775F6174CB3FE55810624DD2F2AF6F75746167655F6275646765745F73CE00093A80AF657870697265645F67726163655F7300A8617070726F76616CC2B16F70657261746F725F7265717569726564C2AA756E617474656E646564C3A8726F6F745F63726CC4F83081F530819C020101300A06082A8648CE3D04030230303111300F060355040A0C08636572746D657368311B301906035504030C12686F6D6520726F6F74203435306532666135170D3236313232323136313630395A170D3336313231393136313730395AA03B3039302B0603551D23042430228020B58A08D751419DC2A914FF56F8D54E18588CEBCC594805633620CB7D8CE97FA4300A0603551D140403020101300A06082A8648CE3D0403020348003045022100E93517F9D983F65974CF01977E6F6EF9ADC901E278BAA2FAB4645FD74F18A96F022029D92467A32D1B5FE2AD8F151C367A757103EB10483651B54FDB134541764408AC7265636F766572795F6B6579D94038303138333432383438366338646531633134376230393163383665393037333961356665356431656366663765666665613934666230616664323439373134',X'0000000000000000000000000000000000000000000000000000000000000000',X'CBA8AB9094E021B5257D3C0CFFBE430727E5805AC205AA8847278D67A0BCE070');
INSERT INTO "journal" VALUES(2,1,1797956229,'atlas','bf973f16454f0409','init','member.joined',X'88A46B696E64AD6D656D6265722E6A6F696E6564A96D656D6265725F6964D9203430333231353139343166333739663138633834396433616233303439316436A4686F7374A561746C6173A473616E7393B361746C61732E686F6D652E696E7465726E616CAB61746C61732E6C6F63616CA93132372E302E302E31A4726F6C65A77072696D617279A8656E64706F696E7485A4686F7374A561746C6173A961646472657373657391A93132372E302E302E31AB656E726F6C6C5F706F7274CD1DDAA96D6573685F706F7274CD1DDBAB7365727665725F6E616D65B361746C61732E686F6D652E696E7465726E616CA66D6574686F64A4696E6974AB617070726F76616C5F6964A0',X'CBA8AB9094E021B5257D3C0CFFBE430727E5805AC205AA8847278D67A0BCE070',X'75CA3283CB375D3ED4E902221D0D5A6C2D5AE004617784B29BFE82BBE95A0639');
CREATE TABLE local (key TEXT PRIMARY KEY, value BLOB NOT NULL) STRICT, WITHOUT ROWID;
INSERT INTO "local" VALUES('ledger.incarnation',X'62663937336631363435346630343039');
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
        serving_until INTEGER
    ) STRICT, WITHOUT ROWID;
INSERT INTO "members" VALUES('4032151941f379f18c849d3ab30491d6',2,'atlas','active','primary','["atlas.home.internal","atlas.local","127.0.0.1"]','{"host":"atlas","addresses":["127.0.0.1"],"enroll_port":7642,"mesh_port":7643,"server_name":"atlas.home.internal"}',1797956229,'init','',NULL,'unknown','','','',0,NULL,NULL,0,0,'0000000000000001 0000000000000002 atlas bf973f16454f0409',0,2,'','',0,'',NULL,NULL);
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
INSERT INTO "mesh" VALUES(1,'450e2fa509ee0191ccc5c129a12eaa57','home','home.internal','7ce3da5a3100de59ecb2a28b20b49e31baf5f7cc5b7041cf52854657669b7488',1,'{"profile":"just-me","names":["*.home.arpa","*.local","*.internal"],"networks":["10.0.0.0/8","172.16.0.0/12","192.168.0.0/16","127.0.0.0/8","fc00::/7"],"wildcards":false,"leaf_lifetime_s":2592000,"renew_at":0.667,"outage_budget_s":604800,"expired_grace_s":0,"approval":false,"operator_required":false,"unattended":true}',1797956229,1,'0000000000000001 0000000000000001 atlas bf973f16454f0409','0000000000000001 0000000000000001 atlas bf973f16454f0409',0,0,X'',X'','','80183428486c8de1c147b091c86e90739a5fe5d1ecff7effea94fb0afd249714');
CREATE TABLE notices (
        number INTEGER PRIMARY KEY AUTOINCREMENT,
        notice_id TEXT NOT NULL UNIQUE,
        body BLOB NOT NULL,
        state TEXT NOT NULL CHECK (state IN ('waiting', 'sent', 'dropped')),
        attempts INTEGER NOT NULL,
        tries BLOB NOT NULL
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
DELETE FROM "sqlite_sequence";
COMMIT;
PRAGMA application_id = 1129139271;
PRAGMA user_version = 6;
