// The entry of the bundle.

import { render } from "preact";
import "./ui/base.css";
import "./ui/parts.css";
import { Gate } from "./shell/gate";

const root = document.getElementById("app");
if (root) render(<Gate />, root);
