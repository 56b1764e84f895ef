//! Completes a TLS handshake. Arguments: root file, server name, port on 127.0.0.1.

use rustls::pki_types::{CertificateDer, pem::PemObject};
use rustls::{ClientConfig, ClientConnection, RootCertStore};
use std::{env, error::Error, net::TcpStream, sync::Arc};

fn main() -> Result<(), Box<dyn Error>> {
    let arguments: Vec<String> = env::args().collect();
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(&arguments[1])?)?;
    let config = ClientConfig::builder()
        .with_root_certificates(roots)
        .with_no_client_auth();
    let mut connection = ClientConnection::new(Arc::new(config), arguments[2].clone().try_into()?)?;
    let mut socket = TcpStream::connect(format!("127.0.0.1:{}", arguments[3]))?;
    connection.complete_io(&mut socket)?;
    Ok(())
}
