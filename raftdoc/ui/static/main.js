/** Starts the page: checks the login, draws the frame, and opens the page that the address names. */

import { openShell } from "./shell.js";

openShell(document.body);
