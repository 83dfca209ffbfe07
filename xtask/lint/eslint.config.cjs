module.exports = require('typescript-eslint').configs.recommended
