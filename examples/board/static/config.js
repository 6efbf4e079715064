/** Where the cluster and the identity provider are. `run.py` serves a copy of this folder with its own addresses. */

export const nodes = ["https://n1.db.example.com", "https://n2.db.example.com", "https://n3.db.example.com"];
export const issuer = "https://login.example.com";
export const clientId = "board";
