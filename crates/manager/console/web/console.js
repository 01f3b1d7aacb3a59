// The entry point of the console's scripts. Links and forms work without them.

import './controls.js';
import './keyboard.js';
import './live.js';
